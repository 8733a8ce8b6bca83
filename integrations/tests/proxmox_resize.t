#!/usr/bin/perl
# The Proxmox VE plug-in grows the disk of an emulated guest that keeps writing to it.

use 5.036;

use JSON::PP qw(encode_json);
use Test::More;
use Time::HiRes qw(sleep);

use PVE::QemuServer::Monitor;
use PVE::Tools qw(file_set_contents);
use Support    qw($MIB $plugin $scfg $scratch io on_node);

my $VMID = 100;

# xor ax,ax; mov es,ax; again: mov ax,0x0301; mov cx,2; mov dh,0; mov bx,0x7c00; int 0x13; jmp again
my $WRITER = pack 'H*', '31c08ec0b80103b90200b600bb007ccd13ebf1';

sub monitor (@command) {
    return PVE::QemuServer::Monitor::mon_cmd($VMID, @command);
}

sub statistics () {
    return monitor('query-blockstats')->[0]{stats};
}

sub await_writes () {
    my $before = statistics()->{wr_operations};
    sleep 0.05 while statistics()->{wr_operations} < $before + 10;
    return;
}

# What Proxmox VE does. Returns the size that QEMU then has.
sub resize ($disk, $bytes) {
    my $inserted = sub { monitor('query-block')->[0]{inserted} };
    $plugin->volume_resize($scfg, 'fast', $disk, $bytes, 1);
    monitor('block_resize', 'node-name' => $inserted->()->{'node-name'}, size => $bytes);
    return $inserted->()->{image}{'virtual-size'};
}

# The two ways in which Proxmox VE gives QEMU a disk: from machine version 10.0, and before.
my %OPTIONS = (
    blockdev => sub ($disk) {
        my $raw = { driver => 'raw', file => $plugin->qemu_blockdev_options($scfg, 'fast', $disk) };
        my $top = { driver => 'throttle', 'node-name' => 'drive-virtio0', 'throttle-group' => 'limits', file => $raw };
        return ('-object', 'throttle-group,id=limits', '-blockdev', encode_json($top));
    },
    drive => sub ($disk) {
        return ('-drive', 'if=none,id=drive-virtio0,format=raw,file=' . $plugin->path($scfg, $disk, 'fast'));
    },
);

my $qemu;
END { kill 'KILL', $qemu if $qemu }

on_node('a');
file_set_contents("$scratch/boot", pack 'a510 H4', $WRITER, '55aa');
for my $kind (sort keys %OPTIONS) {
    my $disk = $plugin->alloc_image('fast', $scfg, $VMID, 'raw', undef, 8 * 1024);
    ok(io($disk, undef, "write -s $scratch/boot 0 512"), "$kind: the disk has a boot sector");
    $qemu = fork || exec 'qemu-system-x86_64', qw(-nodefaults -display none -m 32), '-object', 'iothread,id=io',
        '-qmp', "unix:$ENV{UNITS}/$VMID.qmp,server=on,wait=off", $OPTIONS{$kind}->($disk),
        '-device', 'virtio-blk-pci,drive=drive-virtio0,iothread=io,werror=report';
    sleep 0.05 until eval { monitor('query-status') };
    await_writes();

    is(resize($disk, 16 * $MIB), 16 * $MIB, "$kind: a running guest gets the new size");
    await_writes();
    monitor('stop');
    is(resize($disk, 32 * $MIB - 1024), 32 * $MIB, "$kind: so does a paused one, in whole blocks");
    ok(!monitor('query-status')->{running}, "$kind: it stays paused");
    monitor('cont');
    await_writes();
    is(statistics()->{failed_wr_operations}, 0, "$kind: no write of the guest has failed");
    # Only the guest's device has the permission to write.
    my $device = monitor('query-block')->[0]{qdev};
    my $write  = qq{qemu-io -d $device "write -q -P 7 31M 4k"};
    is(monitor('human-monitor-command', 'command-line' => $write), q{}, "$kind: QEMU accepts a write to the new range");

    kill 'TERM', $qemu;
    waitpid $qemu, 0;
    undef $qemu;
    ok(io($disk, undef, 'read -P 7 31M 4k'), "$kind: QEMU has written to the new range");
    $plugin->free_image('fast', $scfg, $disk);
}
done_testing();
