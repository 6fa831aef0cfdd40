# An Ansible playbook that builds two sites, a replicated volume and a host. A second run reports no change.
#
#   ansible-playbook --inventory inventory.ini two-sites.yml
#
# Each listed host gets exactly its volumes, or the run fails. No host and no volume is ever removed.
#
# pairvol must be installed on both machines. The name of each in the inventory becomes the name of its site:
#
#   [first_site]
#   berlin ansible_host=192.0.2.1 pairvol_address=192.0.2.1
#   [second_site]
#   paris ansible_host=192.0.2.2 pairvol_address=192.0.2.2
#
# Optional variables of a site:
#   pairvol_witness        the token of pairvol witness serve, without which no failover is automatic (first site)
#   pairvol_setup_options  the options of init and join (default: --systemd)
#   pairvol_state_dir      default: /var/lib/pairvol

- name: Build two pairvol sites
  hosts: first_site:second_site
  become: true
  gather_facts: false
  any_errors_fatal: true
  vars:
    volumes:
      - {name: db, size: 10G}
    initiators:
      - {name: "iqn.1993-08.org.debian:node1", volumes: [db]}
    first: "{{ groups.first_site[0] }}"
    site_options: "--address {{ pairvol_address }} {{ pairvol_setup_options | default('--systemd') }}"
  environment:
    PAIRVOL_STATE_DIR: "{{ pairvol_state_dir | default('/var/lib/pairvol') }}"

  tasks:
    - name: Set up the first site
      ansible.builtin.command:
        cmd: >-
          pairvol init {{ inventory_hostname }} {{ site_options }} --json
          {{ '--witness -' if pairvol_witness is defined else '' }}
        stdin: "{{ pairvol_witness | default('') }}"
      when: inventory_hostname == first
      register: init
      changed_when: init.rc == 0 and (init.stdout | from_json).is_changed
      no_log: true # the output has the join token

    - name: Join the second site
      vars:
        token: "{{ (hostvars[first].init.stdout | from_json).token }}" # there is none once a site has joined
      ansible.builtin.command:
        cmd: pairvol join {{ inventory_hostname }} - {{ site_options }} --json
        stdin: "{{ token }}"
      when: inventory_hostname != first and (hostvars[first].init.stdout | from_json).token is not none
      register: join
      changed_when: join.rc == 0 and (join.stdout | from_json).is_changed
      no_log: true

    - name: Wait until the sites are connected
      ansible.builtin.command: pairvol site list --json
      when: inventory_hostname == first
      register: sites
      changed_when: false
      until: sites.rc == 0 and (sites.stdout | from_json).sites | selectattr('target') | list | length == 2
      retries: 60
      delay: 1

    - name: Add the volumes
      ansible.builtin.command: pairvol volume add {{ item.name }} {{ item.size }} --active-active --json
      when: inventory_hostname == first
      loop: "{{ volumes }}"
      register: volume
      changed_when: volume.rc == 0 and (volume.stdout | from_json).is_changed

    - name: Check that the hosts have only listed volumes
      ansible.builtin.assert:
        that: item.volumes is subset(volumes | map(attribute='name') | list)
        fail_msg: "{{ item.name }} has a name that is not in volumes"
        quiet: true
      when: inventory_hostname == first
      loop: "{{ initiators }}"

    - name: Give the hosts their volumes
      ansible.builtin.command: >-
        pairvol host add {{ item.name }} {{ '--volume' if item.volumes else '' }} {{ item.volumes | join(' ') }} --json
      when: inventory_hostname == first
      loop: "{{ initiators }}"
      register: initiator
      changed_when: initiator.rc == 0 and (initiator.stdout | from_json).is_changed
      no_log: true # the output has the host's CHAP secret, portals and WWIDs, for a play that configures the host

    # pairvol refuses this while the host is logged in, so that no run takes a disk that is in use.
    - name: Take the other volumes from the hosts
      vars:
        given: "{{ (initiator.results[index].stdout | from_json).sites | map(attribute='volumes') | flatten }}"
        surplus: "{{ given | map(attribute='name') | difference(item.volumes) }}"
      ansible.builtin.command: pairvol host remove {{ item.name }} --volume {{ surplus | join(' ') }} --json
      when: inventory_hostname == first and surplus | length > 0
      loop: "{{ initiators }}"
      loop_control:
        index_var: index
      register: removal
      changed_when: removal.rc == 0 and (removal.stdout | from_json).is_changed
