#!/usr/bin/perl
# The transport `device` of the Proxmox VE plug-in, under an emulated guest that keeps writing. It makes kernel devices,
# so `proxmox_devices.sh` runs it in a virtual machine.

use 5.036;

use IO::Socket::UNIX;
use JSON::PP qw(decode_json encode_json);
use Test::More;
use Time::HiRes qw(sleep);

use PVE::QemuServer::Monitor;
use PVE::Storage;
use PVE::Tools qw(file_get_contents file_set_contents);
use Support    qw($MIB $plugin $scfg $scratch cairn error_of on_node units);

my $VMID   = 100;
my $CONFIG = { ids => { fast => $scfg } };

# It writes a counter to the second sector:
# xor ax,ax; mov es,ax; mov ds,ax
# again: inc dword [0x7d00]; mov ax,0x0301; mov cx,2; mov dh,0; mov bx,0x7c00; int 0x13; jmp again
my $WRITER = pack 'H*', '31c08ec08ed866ff06007db80103b90200b600bb007ccd13ebec';

sub shell ($script, @arguments) {
    return 0 == system 'sh', '-ec', $script, 'sh', @arguments;
}

sub monitor (@command) {
    return PVE::QemuServer::Monitor::mon_cmd($VMID, @command);
}

sub statistics () {
    return monitor('query-blockstats')->[0]{stats};
}

sub await_writes () {
    my $before = statistics()->{wr_operations};
    sleep 0.5 while statistics()->{wr_operations} < $before + 10;
    return;
}

my $qemu;
END { kill 'KILL', $qemu if $qemu }

# Returns a second monitor, which receives the events.
sub start_guest ($volid) {
    my $file = { PVE::Storage::qemu_blockdev_options($CONFIG, $volid, '10.0', {})->%*, cache => { direct => \1 } };
    my $top  = { driver => 'throttle', 'node-name' => 'disk', 'throttle-group' => 'limits' };
    $top->{file} = { driver => 'raw', file => $file };
    $qemu = fork || exec 'qemu-system-x86_64', qw(-nodefaults -display none -m 32 -accel), 'tcg,tb-size=16',
        (map { ('-qmp', "unix:$ENV{UNITS}/$_.qmp,server=on,wait=off") } $VMID, 'events'),
        '-object', 'throttle-group,id=limits', '-blockdev', encode_json($top),
        '-device', 'virtio-blk-pci,drive=disk,werror=report';
    sleep 0.5 until eval { monitor('query-status') };
    my $events = IO::Socket::UNIX->new(Peer => "$ENV{UNITS}/events.qmp") or die "$!\n";
    print {$events} '{"execute": "qmp_capabilities"}';
    await_writes();
    return $events;
}

# Returns the events up to the end of the job.
sub back_up ($events, @options) {
    my @target = (target => "$scratch/backup", format => 'raw');
    monitor('drive-backup', device => 'disk', 'job-id' => 'job', @target, @options);
    my %seen;
    until ($seen{BLOCK_JOB_COMPLETED}) {
        my $message = decode_json(scalar <$events>);
        $seen{ $message->{event} } = $message if $message->{event};
    }
    is($seen{BLOCK_JOB_COMPLETED}{data}{error}, undef, 'the backup succeeds');
    return \%seen;
}

on_node('a');
subtest 'a container from before the change of the transport' => sub {
    my $disk   = $plugin->alloc_image('fast', $scfg, 200, 'raw', undef, 4 * 1024);
    my $device = $plugin->map_volume('fast', $scfg, $disk);
    $scfg->{'cairn-transport'} = 'device';
    open my $used, '<', $device or die "$!\n";
    is($plugin->map_volume('fast', $scfg, $disk), $device, 'keeps its device');
    shell('systemctl start "cairn-attach@$CAIRN_CLUSTER.service"');
    sleep 0.5 until grep { $_->{in_service} } cairn(qw(volume attachments))->@*;
    $plugin->volume_snapshot($scfg, 'fast', $disk, 'old');
    ok($plugin->volume_rollback_is_possible($scfg, 'fast', $disk, 'old'), 'which is its own after an adoption');
    close $used or die "$!\n";
    PVE::Storage::deactivate_volumes($CONFIG, ["fast:$disk"]);
    $plugin->map_volume('fast', $scfg, $disk);
    ok(cairn(qw(volume attachments))->[0]{migratable}, 'until its next start');
    $plugin->free_image('fast', $scfg, $disk);
};

my $disk   = $plugin->alloc_image('fast', $scfg, $VMID, 'raw', undef, 4 * 1024);
my $volid  = "fast:$disk";
my $device = $plugin->path($scfg, $disk, 'fast');
PVE::Storage::activate_volumes($CONFIG, [$volid]) for 1 .. 2;
ok(-b $device, 'a disk is a block device');
is_deeply([map { m{([^/@]+)@} ? $1 : $_ } units()], ['cairn-attach'], 'and has no process of its own');
file_set_contents("$scratch/boot", pack 'a510 H4', $WRITER, '55aa');
ok(shell('dd if="$1" of="$2" conv=fsync status=none', "$scratch/boot", $device), 'it gets a boot sector');
my $events = start_guest($volid);

subtest 'growth and backups' => sub {
    monitor('block-dirty-bitmap-add', node => 'disk', name => 'changes');
    PVE::Storage::volume_resize($CONFIG, $volid, 8 * $MIB, 1);
    monitor('block_resize', 'node-name' => 'disk', size => 8 * $MIB);
    my $drive = monitor('query-block')->[0];
    is($drive->{inserted}{image}{'virtual-size'}, 8 * $MIB, 'the guest gets the new size');
    ok(!back_up($events, sync => 'full')->{STOP}, 'the guest was never paused');
    my $full  = file_get_contents("$scratch/backup", 9 * $MIB);
    my $write = qq{qemu-io -d $drive->{qdev} "write -q -P 7 7M 4k"};
    is(monitor('human-monitor-command', 'command-line' => $write), q{}, 'the new range takes a write');
    await_writes();

    monitor('stop');
    $plugin->volume_snapshot($scfg, 'fast', $disk, 'backup');
    my $seen = back_up($events, sync => 'incremental', bitmap => 'changes', mode => 'existing');
    monitor('cont');
    ok($seen->{STOP}, 'a pause would have been seen');
    is($seen->{BLOCK_JOB_COMPLETED}{data}{len}, 2 * 65_536, 'the second backup copies only the two dirty clusters');
    ok(substr(file_get_contents("$scratch/backup", 9 * $MIB), 512, 512) ne substr($full, 512, 512), 'with new writes');
    PVE::Storage::activate_volumes($CONFIG, [$volid], 'backup');
    ok(shell('cmp "$1" "$2"', "$scratch/backup", scalar $plugin->path($scfg, $disk, 'fast', 'backup')),
        'and matches a snapshot of that moment');
};

subtest 'other tasks and nodes' => sub {
    local $SIG{__WARN__} = sub ($warning) { like($warning, qr/stays/, 'a deactivation leaves an open device') };
    PVE::Storage::deactivate_volumes($CONFIG, [$volid]);
    my $check = sub { error_of(sub { $plugin->volume_rollback_is_possible($scfg, 'fast', $disk, 'backup') }) };
    is($check->(), 'no error', 'its own device allows a rollback');
    {
        on_node('b');
        local $scfg->{'cairn-transport'} = 'nbd';
        like($check->(), qr/in use by a device on/, 'that of another node does not');
        ok(Support::io($disk, undef, 'read -P 7 7M 4k'), 'a node with the other transport shares the disk');
        PVE::Storage::deactivate_volumes($CONFIG, [$volid]);
        on_node('a');
    }
    await_writes();
    is(statistics()->{failed_wr_operations}, 0, 'no write of the guest has failed');
};

kill 'TERM', $qemu;
waitpid $qemu, 0;
undef $qemu;
$plugin->volume_snapshot_rollback($scfg, 'fast', $disk, 'backup');
PVE::Storage::activate_volumes($CONFIG, [$volid]);
ok(shell('cmp "$1" "$2"', "$scratch/backup", $device), 'the disk is rolled back');
ok(shell('printf later | dd of="$1" conv=fsync status=none', $device), 'and written');
cairn(qw(snapshot delete --yes), "pve:$volid\@backup");
$plugin->volume_snapshot($scfg, 'fast', $disk, 'backup');
ok(shell('[ "$(head -c 5 "$1")" = later ]', $plugin->map_volume('fast', $scfg, $disk, 'backup')),
    'a node does not serve an older snapshot of the same name');
$plugin->free_image('fast', $scfg, $disk);
is_deeply([glob("$scratch/*/*.attached"), cairn(qw(volume attachments))->@*], [], 'nothing is left');
done_testing();
