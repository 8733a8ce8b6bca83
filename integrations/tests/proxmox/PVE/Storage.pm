package PVE::Storage;

# Stands in for the module through which Proxmox VE calls the plug-in of a storage.

use 5.036;

my $PLUGIN = 'PVE::Storage::Custom::CairnPlugin';

sub APIVER () { return 13 }

sub _split ($config, $volid) {
    my ($storeid, $volname) = split /:/, $volid;
    return ($config->{ids}{$storeid}, $storeid, $volname);
}

sub activate_volumes ($config, $volids, $snap = undef) {
    $PLUGIN->activate_volume((_split($config, $_))[1, 0, 2], $snap) for $volids->@*;
    return;
}

sub deactivate_volumes ($config, $volids, $snap = undef) {
    $PLUGIN->deactivate_volume((_split($config, $_))[1, 0, 2], $snap) for $volids->@*;
    return;
}

sub qemu_blockdev_options ($config, $volid, @rest) {
    return $PLUGIN->qemu_blockdev_options(_split($config, $volid), @rest);
}

sub volume_resize ($config, $volid, @rest) {
    return $PLUGIN->volume_resize(_split($config, $volid), @rest);
}

1;
