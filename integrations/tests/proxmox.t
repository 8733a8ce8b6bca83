#!/usr/bin/perl
# The Proxmox VE plug-in against a real cluster and QEMU's block layer, with stand-ins for Proxmox VE and systemd.

use 5.036;

use FindBin    qw($Bin);
use IPC::Open2 qw(open2);
use JSON::PP   qw(encode_json);
use POSIX      qw(_exit);
use Test::More;

use PVE::Tools qw(file_get_contents);
use Support    qw($MIB $limited $plugin $scfg $scratch cairn error_of io on_node units);

local $PVE::Storage::Custom::CairnPlugin::CLOSE_SECONDS = 300;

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

# pvedaemon runs in taint mode, where what Cairn has printed cannot become a part of a command.
sub check_in_taint_mode (@arguments) {
    my $script = <<~'END';
        ($ENV{PATH}, $PVE::Storage::Custom::CairnPlugin::RUN_DIR, my ($cluster, @rest)) = map { /(.*)/s } @ARGV;
        delete @ENV{qw(IFS CDPATH ENV BASH_ENV TERM)};
        PVE::Storage::Custom::CairnPlugin->volume_rollback_is_possible({ 'cairn-cluster' => $cluster }, 'fast', @rest);
        END
    my $path = "$Bin/proxmox:$ENV{CAIRN_QUICKSTART_DIR}/bin:/usr/bin:/bin";
    my @perl = ($^X, '-T', "-I$Bin/proxmox", "-I$Bin/../proxmox", "-M$plugin", '-e', $script);
    return 0 == system @perl, $path, $ENV{UNITS}, $scfg->{'cairn-cluster'}, @arguments;
}

# Runs the work in three processes at once.
sub successes_of_three ($work) {
    my @children = map { fork || _exit(error_of($work) eq 'no error' ? 0 : 1) } 1 .. 3;
    return scalar grep { waitpid($_, 0) && !$? } @children;
}

sub volids (@filter) {
    return [map { $_->{volid} } $plugin->list_images('fast', $scfg, @filter)->@*];
}

on_node('a');
is($plugin->api, 13, 'an older host gets its own version of the API');
ok($plugin->check_config('fast', { 'cairn-cluster' => 'x' }, 1, 1)->{shared}, 'the storage is shared');
my ($total, $free, $used) = $plugin->status('fast', $scfg);
ok($free > 0 && $total == $free + $used, 'status reports the capacity');
is($total, 128 * $MIB, 'within the quota of the project') if $limited;

my $disk = $plugin->alloc_image('fast', $scfg, 100, 'raw', undef, 8 * 1024 - 1);
is($disk,                                                  'vm-100-disk-0', 'a disk gets the first free name');
is(scalar $plugin->volume_size_info($scfg, 'fast', $disk), 8 * $MIB,        'its size is rounded up');
my %tags = (vm => 'pve-100', $limited ? ('cairn.project' => 'pve') : ());
is_deeply(cairn(qw(volume info), "pve:fast:$disk")->{tags}, \%tags, 'it is tagged with its machine');

subtest 'a size query' => sub {
    my ($run, @commands) = \&PVE::Tools::run_command;
    no warnings 'redefine';    ## no critic (ProhibitNoWarnings)
    local *PVE::Storage::Custom::CairnPlugin::run_command = sub (@all) { push @commands, $all[0]; $run->(@all) };
    $plugin->volume_size_info($scfg, 'fast', $disk);
    is_deeply([map { "$_->@[3 .. $_->$#*]" } @commands], ["volume info --brief pve:fast:$disk"], 'asks for one volume');
    like(error_of(sub { $plugin->volume_size_info($scfg, 'fast', 'vm-1-disk-0') }), qr/not exist/, 'or its absence');
};

subtest 'adding and changing a storage' => sub {
    my $add = sub (%options) { error_of(sub { $plugin->on_add_hook('checked', { $scfg->%*, %options }) }) };
    cairn(qw(template create gold));
    cairn(qw(project set pve --template gold)) if $limited;
    is($add->('cairn-template' => 'gold'), 'no error', 'a good one is accepted');
    like($add->('cairn-cluster'  => 'absent'), qr/cannot use the Cairn cluster 'absent'/, 'an unknown cluster is not');
    like($add->('cairn-template' => 'tin'),    qr/no template 'tin'/,                     'nor an unknown template');
    like($add->('cairn-cluster' => 'absent', nodes => { here => 1 }), qr/absent/, 'also if it is limited to this node');
    is($add->('cairn-cluster' => 'absent', nodes => { there => 1 }), 'no error', 'only its nodes need the cluster');
    my $update = sub ($old, %new) { error_of(sub { $plugin->on_update_hook_full('new', $old, \%new, undef, {}) }) };
    like($update->($scfg, 'cairn-template' => 'tin'), qr/no template/, 'a new template is checked');
    is($update->({ 'cairn-cluster' => 'absent' }, disable => 1), 'no error', 'a storage can always be disabled');
};

subtest 'the transport' => sub {
    my $read = $plugin->check_config('old', $scfg, 1, 1);
    like(scalar $plugin->path($read, $disk, 'fast'), qr/^nbd/, 'an existing storage keeps NBD');
    $plugin->on_add_hook('new', $read);
    is(scalar $plugin->path($read, $disk, 'fast'), "/dev/cairn/pve:fast:$disk", 'a new one gets devices');
};

sub add_storage ($storeid, %options) {
    my $new = { $scfg->%*, %options };
    $plugin->on_add_hook($storeid, $new);
    return $new;
}

sub refusal ($storeid, $storage) {
    return error_of(sub { $plugin->activate_storage($storeid, $storage) });
}

subtest 'two installations' => sub {
    my $first = add_storage('both');
    my $hint  = qr/--cairn-owner $first->{'cairn-owner'}/;
    like(error_of(sub { add_storage('both') }), $hint, 'the second is refused before the first has a disk');
    like(refusal('both', add_storage('both', nodes => { there => 1 })), $hint, 'or else by the node that uses it');
    like(refusal('both', $scfg), $hint, 'and so is one from before the upgrade');
    is(refusal('both', $first), 'no error', 'the first is not');
    my $own = $plugin->alloc_image('both', $first, 100, 'raw', undef, 4);
    is_deeply([map { $_->{volid} } $plugin->list_images('both', $first)->@*], ["both:$own"], 'the marker is no disk');
    if (!$limited) {
        is_deeply($plugin->list_images('both', add_storage('both', 'cairn-prefix' => 'b')), [], 'a prefix helps');
    }

    $plugin->on_delete_hook('both', $first);
    like(error_of(sub { add_storage('both') }), $hint, 'disks keep their owner when the storage is removed');
    is(refusal('both', add_storage('both', $first->%{'cairn-owner'})), 'no error', 'which can add it again');
    $plugin->free_image('both', $first, $own);
    $plugin->on_delete_hook('both', $scfg);
    like(error_of(sub { add_storage('both') }), $hint, 'only the owner gives up the names');
    $plugin->on_delete_hook('both', $first);
    is(successes_of_three(sub { add_storage('both') }), 1, 'then one of three gets them');

    local $SIG{__WARN__} = sub ($warning) { like($warning, qr/pve:both:owner may remain/, 'a lost cluster is named') };
    is(error_of(sub { $plugin->on_delete_hook('both', { 'cairn-cluster' => 'absent' }) }), 'no error', 'and left');
};

subtest 'a storage from before there were owners' => sub {
    like(error_of(sub { add_storage('fast') }), qr/--cairn-owner legacy/, 'has its disks before its upgrade');
    is(refusal('fast', $scfg), 'no error', 'and after it');
    is(refusal('empty', $scfg), 'no error', 'an empty one works');
    like(error_of(sub { add_storage('empty') }), qr/--cairn-owner legacy/, 'and has then claimed its names');
    is(refusal('unmarked', { $scfg->%*, 'cairn-template' => 'tin' }), 'no error', 'it works if it can create nothing');
};

subtest 'concurrent activations' => sub {
    is(successes_of_three(sub { $plugin->activate_volume('fast', $scfg, $disk) }), 3, 'all succeed');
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
    my $check = sub { error_of(sub { $plugin->volume_rollback_is_possible($scfg, 'fast', $disk, 'first') }) };
    is($check->(), 'no error', 'its own guest does not rule out a rollback');
    ok(check_in_taint_mode($disk, 'first'), 'nor does it in pvedaemon');
    on_node('b');
    like($check->(), qr/in use by 'nbd pve:fast:$disk' on/, 'the server of another node does');
    like(error_of(sub { $plugin->free_image('fast', $scfg, $disk) }), qr/in use/, 'no deletion from another node');
    my $target = start_guest($disk);
    ok($source->('write -P 3 4k 4k') && $target->('read -P 3 4k 4k'), 'the target sees what the source writes');
    $source->('quit');
    on_node('a');
    like($check->(), qr/in use by/, 'that rules out a rollback too, although it holds no lease');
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
    cairn(qw(nvme create foreign --start));
    cairn(qw(nvme ns-add foreign), "pve:fast:$disk");
    my $refusal = error_of(sub { $plugin->volume_rollback_is_possible($scfg, 'fast', $disk, 'first') });
    my $obstacle = $limited ? qr/started iSCSI target or NVMe subsystem/ : qr/started subsystem foreign/;
    like($refusal, $obstacle, 'the check knows what else would refuse a rollback');
    cairn(qw(nvme delete foreign --force));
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

sub export_disk ($volname, $snap = undef, $with_snapshots = 0) {
    open my $stream, '>', "$scratch/stream" or die "$!\n";
    $plugin->volume_export($scfg, 'fast', $stream, $volname, 'raw+size', $snap, undef, $with_snapshots);
    close $stream or die "$!\n";
    return file_get_contents("$scratch/stream");
}

# The stream arrives through a pipe, as it does from ssh.
sub import_disk ($volname, $may_rename = 0) {
    open my $stream, '-|', 'cat', "$scratch/stream" or die "$!\n";    ## no critic (RequireBriefOpen)
    return $plugin->volume_import($scfg, 'fast', $stream, $volname, 'raw+size', undef, undef, 0, $may_rename);
}

subtest 'export and import' => sub {
    my $content = "\2" x 4096 . "\3" x 4096 . "\4" x 4096 . "\1" x ($MIB - 12_288) . "\0" x (14 * $MIB);
    my $stream  = pack('Q<', 16 * $MIB) . $content . "\5" x 4096 . "\0" x ($MIB - 4096);
    is_deeply([$plugin->volume_export_formats($scfg, 'fast', $disk, undef, undef, 0)], ['raw+size'], 'the format');
    is_deeply([$plugin->volume_import_formats($scfg, 'fast', $disk, undef, undef, 1)], [], 'has no snapshots');
    like(error_of(sub { export_disk($disk, undef, 1) }), qr/no snapshots/, 'which are not dropped silently');
    ok(export_disk($disk, 'second') eq $stream, 'a snapshot is exported');
    ok(export_disk($disk) eq $stream,           'and a disk');
    like(error_of(sub { import_disk($disk) }), qr/exists already/, 'an import overwrites nothing');
    is(import_disk($disk, 1),           'fast:vm-100-disk-1',   'but may take another name');
    is(import_disk('base-200-disk-3'), 'fast:base-200-disk-3', 'a template is imported');
    ok(export_disk($_) eq $stream, "$_ has the content") for 'vm-100-disk-1', 'base-200-disk-3';
    $plugin->free_image('fast', $scfg, $_) for 'vm-100-disk-1', 'base-200-disk-3';
    for my $length (2 * $MIB, 3) {
        truncate "$scratch/stream", $length or die "$!\n";
        like(error_of(sub { import_disk('vm-200-disk-0') }), qr/stream ends/, "a stream of $length bytes is refused");
    }
    is_deeply(volids(200), [], 'and leaves no disk');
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
