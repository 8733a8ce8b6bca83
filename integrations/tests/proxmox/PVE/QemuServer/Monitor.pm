package PVE::QemuServer::Monitor;

# Stands in for Proxmox VE's client of QEMU's monitor, whose socket is $UNITS/VMID.qmp.

use 5.036;

use IO::Socket::UNIX;
use JSON::PP qw(decode_json encode_json);

sub _execute ($socket, $command, %arguments) {
    print {$socket} encode_json({ execute => $command, arguments => \%arguments });
    while (my $line = <$socket>) {
        my $answer = decode_json($line);
        die "$command failed: $answer->{error}{desc}\n" if $answer->{error};
        return $answer->{return}                        if exists $answer->{return};
    }
    die "QEMU has closed its monitor\n";
}

sub mon_cmd ($vmid, $command, %arguments) {
    delete $arguments{timeout};
    my $socket = IO::Socket::UNIX->new(Peer => "$ENV{UNITS}/$vmid.qmp") or die "VM $vmid is not running\n";
    _execute($socket, 'qmp_capabilities');
    return _execute($socket, $command, %arguments);
}

1;
