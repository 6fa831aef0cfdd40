<primitive id="fence" class="stonith" type="fence_mpath">
  <meta_attributes id="fence-m"><nvpair id="fm1" name="provides" value="unfencing"/></meta_attributes>
  <instance_attributes id="fence-i">
    <nvpair id="i1" name="devices" value="@FENCING_DISK@"/>
    <nvpair id="i2" name="pcmk_host_map" value="guest1:a1;guest2:a2"/>
    <nvpair id="i3" name="pcmk_host_argument" value="plug"/>
    <nvpair id="i4" name="pcmk_reboot_action" value="off"/>
    <nvpair id="i5" name="pcmk_monitor_action" value="metadata"/>
  </instance_attributes>
</primitive>
