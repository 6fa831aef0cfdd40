<cib crm_feature_set="3.0.14" validate-with="pacemaker-3.0" epoch="1" num_updates="0" admin_epoch="0">
  <configuration>
    <crm_config>
      <cluster_property_set id="options">
        <nvpair id="o1" name="stonith-enabled" value="true"/>
        <nvpair id="o2" name="dc-deadtime" value="5s"/>
        <!-- The node that has the service gets this head start when the nodes fence each other. -->
        <nvpair id="o3" name="priority-fencing-delay" value="5s"/>
      </cluster_property_set>
    </crm_config>
    <!-- Pacemaker 3.0.1 registers no fence device if it starts with an empty list of nodes. -->
    <nodes>
      <node id="1" uname="guest1"/>
      <node id="2" uname="guest2"/>
    </nodes>
    <resources>
      @FENCING@
      <group id="service">
        <meta_attributes id="service-m"><nvpair id="m1" name="priority" value="1"/></meta_attributes>
        <primitive id="filesystem" class="ocf" provider="heartbeat" type="Filesystem">
          <instance_attributes id="filesystem-i">
            <nvpair id="f1" name="device" value="@DISK@"/>
            <nvpair id="f2" name="directory" value="/m"/>
            <nvpair id="f3" name="fstype" value="ext4"/>
          </instance_attributes>
          <operations>
            <op id="f-start" name="start" interval="0" timeout="60s"/>
            <op id="f-stop" name="stop" interval="0" timeout="60s"/>
            <op id="f-monitor" name="monitor" interval="20s" timeout="40s"/>
          </operations>
        </primitive>
        <primitive id="records" class="ocf" provider="pairvol" type="records">
          <operations><op id="r-monitor" name="monitor" interval="10s" timeout="20s"/></operations>
        </primitive>
      </group>
    </resources>
    <constraints/>
    <rsc_defaults>
      <meta_attributes id="defaults"><nvpair id="d1" name="resource-stickiness" value="100"/></meta_attributes>
    </rsc_defaults>
  </configuration>
  <status/>
</cib>
