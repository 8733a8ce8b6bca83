#!/usr/bin/perl
# The block devices of the Proxmox VE plug-in, used as containers and swtpm use them. It makes kernel devices, so
# `proxmox_devices.sh` runs it in a virtual machine.

use 5.036;

use File::Basename qw(basename);
use Sys::Hostname  qw(hostname);
use Test::More;

use PVE::Tools qw(file_get_contents file_set_contents);
use Support    qw($MIB $plugin $scfg $scratch cairn error_of on_node units);

sub shell ($script, @arguments) {
    return 0 == system 'sh', '-ec', $script, 'sh', @arguments;
}

sub map_disk ($disk, $snap = undef) {
    $plugin->activate_volume('fast', $scfg, $disk, $snap);
    return $plugin->map_volume('fast', $scfg, $disk, $snap);
}

# A process of the only device.
sub pid_of ($role) {
    open my $output, '-|', 'pgrep', '-f', "volume $role-device" or die "$!\n";
    my $pid = <$output>;
    close $output or die "no process of a device runs\n";
    return 0 + $pid;
}

on_node('a');
my $root = "$scratch/root";
mkdir $_ for $root, "$scratch/backup";

subtest 'a container' => sub {
    ok($plugin->plugindata->{content}[0]{rootdir}, 'the storage takes containers');
    my $disk   = $plugin->alloc_image('fast', $scfg, 200, 'raw', undef, 32 * 1024);
    my $device = map_disk($disk);
    is(map_disk($disk), $device, 'mapping it again changes nothing');
    ok(shell('mkfs.ext4 -q -b 4096 "$1"; mount "$1" "$2"', $device, $root), 'its disk is formatted and mounted');
    my $holder = cairn(qw(volume info --brief), "pve:fast:$disk")->{holder}{client};
    like((map { $_->{id} == $holder ? $_->{purpose} : () } cairn('stat')->{clients}->@*)[0], qr/^device/, 'directly');

    file_set_contents("$root/file", 'old');
    shell('sync');
    $plugin->volume_snapshot($scfg, 'fast', $disk, 'old');
    file_set_contents("$root/file", 'new');
    ok(shell('mount -o ro,noload "$1" "$2"', map_disk($disk, 'old'), "$scratch/backup"), 'a backup mounts a snapshot');
    is(file_get_contents("$scratch/backup/file"), 'old', 'with its content');
    shell('umount "$1"', "$scratch/backup");
    $plugin->deactivate_volume('fast', $scfg, $disk, 'old');

    $plugin->volume_resize($scfg, 'fast', $disk, 96 * $MIB, 0);
    ok(shell('resize2fs "$1" >&2; fallocate -l 48M "$2/big"', $device, $root), 'it grows while it is mounted');
    my $refusal = error_of(sub { $plugin->deactivate_volume('fast', $scfg, $disk) });
    like($refusal, qr/stays.*mounted/, 'a deactivation fails for a mounted disk');
    like(error_of(sub { $plugin->free_image('fast', $scfg, $disk) }), qr/mounted/, 'which cannot be deleted');
    my $server = pid_of('serve');
    ok(kill('TERM', $server), 'the server of the device restarts');
    my $write = 'while [ -e "/proc/$2" ]; do dd if=/dev/zero of="$1/big" bs=64k count=4 oflag=direct status=none; done';
    ok(shell("$write; sync \"\$1/big\"", $root, $server), 'and no write fails');
    ok($plugin->volume_rollback_is_possible($scfg, 'fast', $disk, 'old'), 'its own device allows a rollback');
    ok(shell('umount "$1"', $root), 'the container stops');
    $plugin->volume_snapshot_rollback($scfg, 'fast', $disk, 'old');
    ok(shell('mount "$1" "$2"', map_disk($disk), $root), 'and starts');
    is(file_get_contents("$root/file"), 'old', 'with the old content');
    shell('umount "$1"', $root);
    $plugin->free_image('fast', $scfg, $disk);
    ok(!-e $device, 'its device goes with it');
};

subtest 'TPM state in a live migration' => sub {
    my $disk   = $plugin->alloc_image('fast', $scfg, 100, 'raw', undef, 4 * 1024);
    my $device = map_disk($disk);
    open my $state, '<', $device or die "$!\n";    ## no critic (RequireBriefOpen)
    ok(shell('printf source | dd of="$1" conv=fsync status=none', $device), 'the source writes');
    # The other node has devices of its own.
    my $target = <<~'END';
        mount -t tmpfs none /dev/cairn
        device=$(cairn volume attach --migratable "$1")
        [ "$(head -c 6 "$device")" = source ]
        printf target | dd of="$device" conv=fsync status=none
        cairn volume detach "$1"
        END
    ok(shell('unshare -m sh -ec "$1" sh "$2"', $target, "pve:fast:$disk"), 'the target has the device meanwhile');
    close $state or die "$!\n";
    $plugin->deactivate_volume('fast', $scfg, $disk);
    ok(!-e $device, 'a deactivation removes the device');
    ok(shell('[ "$(head -c 6 "$1")" = target ]', map_disk($disk)), 'the next start finds what the target wrote');
    $plugin->free_image('fast', $scfg, $disk);
};

subtest 'a volume that is deleted while its device has no server' => sub {
    my $disk   = $plugin->alloc_image('fast', $scfg, 100, 'raw', undef, 4 * 1024);
    my $device = $plugin->map_volume('fast', $scfg, $disk);
    my $end = <<~'END';
        kill -STOP "$1"
        kill "$2"
        until grep -q zombie "/proc/$2/status"; do sleep 0.1; done
        END
    my $supervisor = pid_of('supervise');
    ok(shell($end, $supervisor, pid_of('serve')), 'the server ends');
    system 'systemctl', 'stop', basename($_, '.pid') for units();
    my $delete = sub { cairn(qw(volume delete --yes), "pve:fast:$disk") };
    isnt(error_of($delete), 'no error', 'the device keeps its volume');
    cairn(qw(volume detach --fence --host), hostname(), "pve:fast:$disk");
    is(error_of($delete), 'no error', 'until its host is fenced');
    kill 'CONT', $supervisor;
    ok(shell('for _ in $(seq 600); do [ -L "$1" ] || exit 0; sleep 0.5; done; false', $device), 'the device goes');
    $plugin->free_image('fast', $scfg, $disk);
};

is_deeply([units(), glob("$scratch/*/*.exited"), cairn(qw(volume attachments))->@*], [], 'nothing is left');
done_testing();
