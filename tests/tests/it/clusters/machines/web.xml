<domain type='qemu'>
  <name>web</name>
  <uuid>5f0c1a9e-0000-4000-8000-0000000000bb</uuid>
  <memory unit='MiB'>32</memory>
  <os><type arch='x86_64' machine='pc'>hvm</type></os>
  <devices>
    <disk/>
    <interface type='user'><model type='virtio'/><rom enabled='no'/></interface>
    <controller type='usb' model='none'/>
    <memballoon model='none'/>
  </devices>
</domain>
