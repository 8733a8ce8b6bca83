package PVE::Storage::Plugin;

# Stands in for the base class of Proxmox VE's storage plug-ins.

use 5.036;

use List::Util qw(first);

sub check_config ($class, $storeid, $config, @) {
    return { $config->%* };
}

sub find_free_diskname ($class, $storeid, $scfg, $vmid, @) {
    my %taken = map { $_->{volid} =~ /-disk-(\d+)\z/ ? ($1 => 1) : () } $class->list_images($storeid, $scfg, $vmid)->@*;
    return "vm-$vmid-disk-" . first { !$taken{$_} } 0 .. keys %taken;
}

1;
