<primitive id="fence" class="stonith" type="fence_sbd">
  <instance_attributes id="fence-i">
    <nvpair id="i1" name="devices" value="@FENCING_DISK@"/>
    <nvpair id="i2" name="pcmk_host_list" value="guest1 guest2"/>
  </instance_attributes>
</primitive>
