#!/usr/bin/perl
# The Proxmox VE plug-in against a real cluster and QEMU's block layer, with stand-ins for Proxmox VE and systemd.

use 5.036;

use File::Basename qw(basename);
use File::Temp     qw(tempdir);
use FindBin        qw($Bin);
use IPC::Open2     qw(open2);
use JSON::PP       qw(decode_json encode_json);
use POSIX          qw(_exit);
use Test::More;

use PVE::Storage::Custom::CairnPlugin;

sub PVE::Storage::APIVER () { return 13 }

my $MIB     = 1 << 20;
my $plugin  = 'PVE::Storage::Custom::CairnPlugin';
my $scratch = tempdir('pve-XXXX', DIR => '/tmp', CLEANUP => 1);
my $scfg    = { type => 'cairn', 'cairn-cluster' => $ENV{CAIRN_CLUSTER} };
local $ENV{PATH} = "$Bin/proxmox:$ENV{PATH}";
local $PVE::Storage::Custom::CairnPlugin::CLOSE_SECONDS = 300;

# Makes the following calls those of a node, which has sockets and units of its own.
sub on_node ($node) {
    mkdir "$scratch/$node";
    ## no critic (RequireLocalizedPunctuationVars)
    $ENV{UNITS} = $PVE::Storage::Custom::CairnPlugin::RUN_DIR = "$scratch/$node";
    return;
}

sub units () {
    return glob "$scratch/*/*.pid";
}

END {
    local $? = $?;
    for my $unit (units()) {
        on_node($unit =~ m{/(\w+)/[^/]+\z});
        system "$Bin/proxmox/systemctl", 'stop', basename($unit, '.pid');
    }
}

sub cairn (@words) {
    open my $output, '-|', 'cairn', '--output=json', @words or die "$!\n";
    my $text = do { local $/ = undef; <$output> };
    close $output or die "cairn @words failed\n";
    return $text && decode_json($text);
}

sub error_of ($work) {
    return eval { $work->(); 1 } ? 'no error' : $@;
}

# Activates a disk, and runs commands of qemu-io on what `path` returns.
sub io ($volname, $snap, @commands) {
    $plugin->activate_volume('fast', $scfg, $volname, $snap);
    my @mode = $snap || $volname =~ /^base/ ? '-r' : ();
    my @quiet = map { ('-c', s/ / -q /r) } @commands;
    return 0 == system 'qemu-io', '-f', 'raw', @mode, @quiet, scalar $plugin->path($scfg, $volname, 'fast', $snap);
}

# A guest: it keeps a disk open with the options of `qemu_blockdev_options`. Returns a function that runs a command.
sub start_guest ($volname) {
    $plugin->activate_volume('fast', $scfg, $volname);
    my $options = encode_json({ driver => 'raw', file => $plugin->qemu_blockdev_options($scfg, 'fast', $volname) });
    my $pid     = open2(my $output, my $input, 'qemu-io', "json:$options");
    return sub ($command) {
        print {$input} "$command\n";
        return waitpid $pid, 0 if $command eq 'quit';
        while (my $line = <$output>) {
            return 0 if $line =~ /failed/;
            return 1 if $line =~ /ops;/;
        }
        return 0;
    };
}

sub volids (@filter) {
    return [map { $_->{volid} } $plugin->list_images('fast', $scfg, @filter)->@*];
}

on_node('a');
is($plugin->api, 13, 'an older host gets its own version of the API');
ok($plugin->check_config('fast', { 'cairn-cluster' => 'x' }, 1, 1)->{shared}, 'the storage is shared');
my ($total, $free, $used) = $plugin->status('fast', $scfg);
ok($free > 0 && $total == $free + $used, 'status reports the capacity');

my $disk = $plugin->alloc_image('fast', $scfg, 100, 'raw', undef, 8 * 1024 - 1);
is($disk,                                                  'vm-100-disk-0', 'a disk gets the first free name');
is(scalar $plugin->volume_size_info($scfg, 'fast', $disk), 8 * $MIB,        'its size is rounded up');
is_deeply(cairn(qw(volume info), "pve:fast:$disk")->{tags}, { vm => 'pve-100' }, 'it is tagged with its machine');

subtest 'concurrent activations' => sub {
    my $activate = sub { error_of(sub { $plugin->activate_volume('fast', $scfg, $disk) }) ne 'no error' };
    my @children = map { fork || _exit($activate->() ? 1 : 0) } 1 .. 3;
    is_deeply([map { waitpid($_, 0) && $? } @children], [0, 0, 0], 'all succeed');
    is(scalar(() = units()), 1, 'with one server');
};

subtest 'live migration' => sub {
    my $source = start_guest($disk);
    ok($source->('write -P 1 0 1M'), 'the guest writes');
    $plugin->volume_snapshot($scfg, 'fast', $disk, 'first');
    {
        local $PVE::Storage::Custom::CairnPlugin::CLOSE_SECONDS = 0;
        $plugin->deactivate_volume('fast', $scfg, $disk);
        like(error_of(sub { $plugin->volume_snapshot_rollback($scfg, 'fast', $disk, 'first') }), qr/in use/, 'busy');
    }
    ok($source->('write -P 2 0 4k'), 'a deactivation by another task does not take its disk');
    like(error_of(sub { $plugin->volume_resize($scfg, 'fast', $disk, 16 * $MIB, 1) }), qr/shut/, 'no resize meanwhile');
    on_node('b');
    like(error_of(sub { $plugin->free_image('fast', $scfg, $disk) }), qr/in use/, 'no deletion from another node');
    my $target = start_guest($disk);
    ok($source->('write -P 3 4k 4k') && $target->('read -P 3 4k 4k'), 'the target sees what the source writes');
    $source->('quit');
    on_node('a');
    $plugin->deactivate_volume('fast', $scfg, $disk);
    is(scalar(() = units()), 1, 'the server of the source has stopped');
    ok($target->('write -P 4 8k 4k') && $target->('read -P 2 0 4k'), 'the guest goes on');
    $target->('quit');
    on_node('b');
};

subtest 'resize, snapshots and rollback' => sub {
    $plugin->volume_resize($scfg, 'fast', $disk, 16 * $MIB, 0);
    ok(io($disk, undef,   'write -P 5 15M 4k'), 'the disk has grown');
    ok(io($disk, 'first', 'read -P 1 0 1M'),    'a snapshot is readable');
    like(error_of(sub { $plugin->volume_resize($scfg, 'fast', $disk, $MIB, 0) }), qr/shrink/, 'it never shrinks');
    $plugin->volume_snapshot($scfg, 'fast', $disk, 'second');
    $plugin->volume_snapshot_rollback($scfg, 'fast', $disk, 'first');
    ok(io($disk, undef, 'read -P 1 0 1M'), 'a rollback passes a later snapshot');
    $plugin->volume_snapshot_rollback($scfg, 'fast', $disk, 'second');
    on_node('a');
    $plugin->volume_snapshot_delete($scfg, 'fast', $disk, 'first') for 1 .. 2;
    is_deeply([keys $plugin->volume_snapshot_info($scfg, 'fast', $disk)->%*], ['second'], 'a snapshot is deleted');
    like(error_of(sub { $plugin->volume_rollback_is_possible($scfg, 'fast', $disk, 'first') }), qr/not exist/, 'gone');
    $plugin->volume_snapshot($scfg, 'fast', $disk, 'first');
    on_node('b');
    ok(io($disk, 'first', 'read -P 5 15M 4k'), 'a node does not serve an older snapshot of the same name');
};

subtest 'templates and linked clones' => sub {
    $plugin->deactivate_volume('fast', $scfg, $disk, 'first');
    my $base = $plugin->create_base('fast', $scfg, $disk);
    ok($plugin->volume_has_feature($scfg, 'clone', 'fast', $base), "$base can be cloned");
    my @clones = map { $plugin->clone_image($scfg, 'fast', $base, 101) } 1 .. 2;
    is_deeply(volids(101), ['fast:vm-101-disk-0', 'fast:vm-101-disk-1'], 'the clones are listed');
    ok(io($clones[0], undef, 'read -P 2 0 4k', 'write -P 6 0 4k'), 'a clone has the data');
    ok(io($base, undef, 'read -P 2 0 4k'), 'the template is unchanged');
    $plugin->free_image('fast', $scfg, $_) for $base, $clones[1];
    is($plugin->rename_volume($scfg, 'fast', $clones[0], 102), 'fast:vm-102-disk-0', 'a disk changes its owner');
    is(cairn(qw(volume info pve:fast:vm-102-disk-0))->{tags}{vm}, 'pve-102', 'and its tag');
    ok(io('vm-102-disk-0', undef, 'read -P 6 0 4k', 'read -P 5 15M 4k'), 'a clone outlives its template');
    $plugin->deactivate_volume('fast', $scfg, 'vm-102-disk-0');
};

subtest 'bad input' => sub {
    my $alloc = sub (@arguments) { error_of(sub { $plugin->alloc_image('fast', @arguments, 1024) }) };
    like($alloc->($scfg, 102, 'raw',   'vm-102-disk-0'), qr/exists/,             'a name that is taken');
    like($alloc->($scfg, 103, 'raw',   'vm-102-disk-1'), qr/illegal name/,       'a name of another machine');
    like($alloc->($scfg, 102, 'raw',   'vm-102-a b'),    qr/unable to parse/,    'a malformed name');
    like($alloc->($scfg, 102, 'qcow2', undef),           qr/unsupported format/, 'another format');
    like($alloc->({ 'cairn-cluster' => 'absent' }, 102, 'raw', undef), qr/absent/, 'an unknown cluster');
    is_deeply($plugin->list_images('fast', { $scfg->%*, 'cairn-prefix' => 'other' }), [], 'prefixes separate');
    cairn(qw(volume delete --yes pve:fast:vm-102-disk-0));
    like(error_of(sub { $plugin->activate_volume('fast', $scfg, 'vm-102-disk-0') }), qr/not exist/, 'a deleted disk');
    is(error_of(sub { $plugin->free_image('fast', $scfg, 'vm-102-disk-0') }), 'no error', 'can still be removed');
};

is_deeply([volids()->@*, units()], [], 'no volume and no server is left');
done_testing();
