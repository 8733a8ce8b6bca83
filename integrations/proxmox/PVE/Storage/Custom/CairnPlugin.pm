package PVE::Storage::Custom::CairnPlugin;

# The Proxmox VE storage plug-in for Cairn. It manages volumes with the `cairn` command. Each active disk has a
# `cairn nbd serve --shared` in a transient systemd unit, which QEMU reaches through a Unix socket.

use 5.036;

use Digest::SHA qw(sha256_hex);
use File::Path  qw(make_path);
use IO::Socket::UNIX;
use JSON::PP    qw(decode_json);
use List::Util  qw(any min);
use Time::HiRes qw(sleep);

use PVE::Tools qw(file_get_contents file_set_contents lock_file run_command);

use parent qw(PVE::Storage::Plugin);

our $RUN_DIR       = '/run/cairn-pve';
our $CLOSE_SECONDS = 5;                  # How long a server may take to notice that its clients have left.

my $API_VERSION_MAX   = 15;
my $BLOCK_SIZE        = 4096;
my $BASE_SNAPSHOT     = '__base__';
my $COMMAND_SECONDS   = 50;           # Proxmox VE aborts what holds a storage lock for 60 s.
my $START_SECONDS     = 45;           # A shared server waits 30 s for a volume that another client holds.
my $RECONNECT_SECONDS = 300;
my $POLL_SECONDS      = 0.05;

my %FEATURES = (
    clone      => { base    => 1, snap    => 1 },
    copy       => { base    => 1, current => 1, snap => 1 },
    rename     => { current => 1 },
    snapshot   => { current => 1 },
    sparseinit => { base    => 1, current => 1 },
    template   => { current => 1 },
);

# Registration

sub api (@) {
    return min(PVE::Storage::APIVER(), $API_VERSION_MAX);
}

sub type (@) {
    return 'cairn';
}

sub plugindata (@) {
    return {
        content                => [{ images => 1 }, { images => 1 }],
        format                 => [{ raw    => 1 }, 'raw'],
        'sensitive-properties' => {},
    };
}

sub properties (@) {
    return {
        'cairn-cluster' => {
            description => 'Name of the Cairn cluster.',
            type        => 'string',
            pattern     => '[a-zA-Z0-9_-]{1,63}',
        },
        'cairn-prefix' => {
            description => 'Tells apart the Proxmox VE clusters that share a Cairn cluster.',
            type        => 'string',
            pattern     => '[a-z][a-z0-9]{0,15}',
            default     => 'pve',
        },
        'cairn-template' => {
            description => 'The Cairn template that gives new disks their placement and limits.',
            type        => 'string',
            pattern     => '[a-zA-Z0-9_./:-]{1,128}',
        },
    };
}

sub options (@) {
    return {
        'cairn-cluster'  => { fixed => 1 },
        'cairn-prefix'   => { fixed => 1, optional => 1 },
        'cairn-template' => { optional => 1 },
        map { $_ => { optional => 1 } } qw(bwlimit content disable format nodes shared),
    };
}

sub check_config ($class, $storeid, $config, $create, @rest) {
    my $checked = $class->SUPER::check_config($storeid, $config, $create, @rest);
    $checked->{shared} = 1 if $create;
    return $checked;
}

# Programs

# Runs a program and returns its output. A failure dies with what the program said.
sub _run (@command) {
    my ($output, @errors) = (q{});
    my %options = (outfunc => sub ($line) { $output .= "$line\n" }, errfunc => sub ($line) { push @errors, $line });
    return $output if eval { run_command(\@command, timeout => $COMMAND_SECONDS, %options); 1 };
    my $reason = @errors ? join q{ }, @errors : "$@" =~ s/\s+\z//r;
    die "$reason\n";
}

sub _cairn_command ($scfg, @words) {
    return ('cairn', "--cluster=$scfg->{'cairn-cluster'}", @words);
}

sub _cairn ($scfg, @words) {
    return _run(_cairn_command($scfg, @words));
}

sub _query ($scfg, @words) {
    return decode_json(_cairn($scfg, '--output=json', @words));
}

# Names

sub _prefix ($scfg) {
    return $scfg->{'cairn-prefix'} // 'pve';
}

sub _volume_name ($scfg, $storeid, $volname) {
    return join q{:}, _prefix($scfg), $storeid, (__PACKAGE__->parse_volname($volname))[1];
}

sub _snapshot_name ($scfg, $storeid, $volname, $snap) {
    my ($checked) = $snap =~ /\A(\w[\w-]*)\z/a or die "invalid snapshot name '$snap'\n";
    return _volume_name($scfg, $storeid, $volname) . "\@$checked";
}

# Templates are read through their snapshot, which needs no lease. Any number of nodes can then keep them active.
sub _export_name ($scfg, $storeid, $volname, $snap) {
    $snap ||= $BASE_SNAPSHOT if (__PACKAGE__->parse_volname($volname))[5];
    return $snap ? _snapshot_name($scfg, $storeid, $volname, $snap) : _volume_name($scfg, $storeid, $volname);
}

sub _vm_tag ($scfg, $vmid) {
    return 'vm=' . _prefix($scfg) . "-$vmid";
}

sub _new_volume_options ($scfg, $vmid) {
    my $template = $scfg->{'cairn-template'};
    return ('--tag=' . _vm_tag($scfg, $vmid), $template ? "--template=$template" : ());
}

sub _check_owner ($volname, $vmid) {
    my (undef, undef, $owner, undef, undef, $is_base) = __PACKAGE__->parse_volname($volname);
    die "illegal name '$volname': it must be 'vm-$vmid-*'\n" if $is_base || $owner ne $vmid;
    return;
}

sub _whole_blocks ($bytes) {
    return int(($bytes + $BLOCK_SIZE - 1) / $BLOCK_SIZE) * $BLOCK_SIZE;
}

sub parse_volname ($class, $volname) {
    my ($name, $kind, $vmid) = $volname =~ /\A((vm|base)-(\d+)-[\w.-]+)\z/a
        or die "unable to parse Cairn volume name '$volname'\n";
    return ('images', $name, $vmid, undef, undef, $kind eq 'base', 'raw');
}

# The volumes of a storage, by their names in Proxmox VE.
sub _volumes ($scfg, $storeid) {
    my $start = _prefix($scfg) . ":$storeid:";
    my $all   = _query($scfg, 'volume', 'list');
    return { map { $_->{name} =~ /\A\Q$start\E((?:vm|base)-\d+-[\w.-]+)\z/a ? ($1 => $_) : () } $all->@* };
}

sub _volume ($scfg, $storeid, $volname) {
    return _volumes($scfg, $storeid)->{$volname} // die "volume '$storeid:$volname' does not exist in Cairn\n";
}

sub _snapshots ($scfg, $storeid, $volname) {
    return { map { $_->{name} => $_ } _query($scfg, 'snapshot', 'list', _volume_name($scfg, $storeid, $volname))->@* };
}

# NBD servers

# Names are hashed, because the path of a socket has at most 107 bytes.
sub _server ($scfg, $export) {
    my $key = substr sha256_hex("$scfg->{'cairn-cluster'}/$export"), 0, 24;
    return { unit => "cairn-pve-$key.service", map { $_ => "$RUN_DIR/$key.$_" } qw(socket id lock) };
}

sub _locked ($server, $work) {
    make_path($RUN_DIR, { mode => oct 700 });
    lock_file($server->{lock}, 2 * $START_SECONDS, $work);
    die $@ if $@;    ## no critic (RequireCarping)
    return;
}

sub _wait_until ($seconds, $is_done) {
    for (0 .. $seconds / $POLL_SECONDS) {
        return 1 if $is_done->();
        sleep $POLL_SECONDS;
    }
    return 0;
}

sub _is_listening ($server) {
    return defined IO::Socket::UNIX->new(Peer => $server->{socket});
}

sub _is_running ($server) {
    return eval { _run('systemctl', 'is-active', '--quiet', $server->{unit}); 1 };
}

# The kernel lists each accepted connection, in state 03, under the path of the listening socket.
sub _has_clients ($server) {
    open my $table, '<', '/proc/net/unix' or die "cannot read /proc/net/unix: $!\n";
    my @sockets = <$table>;
    close $table or die "cannot read /proc/net/unix: $!\n";
    return any { /[ ]03[ ]+\d+[ ]\Q$server->{socket}\E$/x } @sockets;
}

sub _stop ($server) {
    # Stopping a unit that has already ended, and so is unknown, is an error.
    if (!eval { _run('systemctl', 'stop', $server->{unit}); 1 }) {
        my $error = $@;
        die $error if _is_running($server);    ## no critic (RequireCarping)
    }
    unlink $server->{id}, $server->{socket};
    return;
}

sub _start ($scfg, $server, $export, $id) {
    my @properties = (
        'Restart=on-failure',
        'RestartPreventExitStatus=5',    # An operator has revoked the session.
        'RestartSec=1',
        'StartLimitIntervalSec=0',
        'OOMScoreAdjust=-500',
        'LimitMEMLOCK=infinity',
        # At shutdown, the guests stop first and the cluster's servers last.
        'Before=pve-guests.service pve-ha-lrm.service',
        'After=network-online.target cairn-mdsd.target cairn-csd.target',
    );
    my @serve = ('nbd', 'serve', $export, '--no-tcp', "--unix=$server->{socket}", $export =~ /\@/ ? () : '--shared');
    file_set_contents($server->{id}, $id);
    _run('systemd-run', '--quiet', '--collect', "--unit=$server->{unit}", "--description=Cairn NBD server of $export",
        (map { "--property=$_" } @properties), _cairn_command($scfg, @serve));
    return if _wait_until($START_SECONDS, sub { _is_listening($server) });
    _stop($server);
    die "the NBD server of '$export' did not start; see 'journalctl -u $server->{unit}'\n";
}

# Stops this node's server of an export, unless it has clients. Returns whether it is stopped.
sub _stop_if_idle ($scfg, $export) {
    my ($server, $is_idle) = (_server($scfg, $export), 1);
    return 1 if !-e $server->{id};
    _locked(
        $server,
        sub {
            $is_idle = _wait_until($CLOSE_SECONDS, sub { !_has_clients($server) });
            _stop($server) if $is_idle;
        }
    );
    return $is_idle;
}

sub _require_stopped ($scfg, $export) {
    _stop_if_idle($scfg, $export) or die "'$export' is in use on this node\n";
    return;
}

sub activate_volume ($class, $storeid, $scfg, $volname, $snap = undef, @) {
    my $export = _export_name($scfg, $storeid, $volname, $snap);
    my $source = _volume($scfg, $storeid, $volname);
    if ($export =~ /\@(.+)/) {
        my $name = $1;
        $source = _snapshots($scfg, $storeid, $volname)->{$name} // die "snapshot '$export' does not exist in Cairn\n";
    }
    my ($server, $id) = (_server($scfg, $export), "$source->{global_id}/$source->{id}");
    _locked(
        $server,
        sub {
            if (-e $server->{id}) {
                # Another node may have deleted what the server has open, and used the name again.
                return if file_get_contents($server->{id}) eq $id && _is_listening($server);
                _stop($server);
            }
            _start($scfg, $server, $export, $id);
        }
    );
    return 1;
}

# Proxmox VE does not count activations, so a server stays while another task or a guest is connected to it.
sub deactivate_volume ($class, $storeid, $scfg, $volname, $snap = undef, @) {
    _stop_if_idle($scfg, _export_name($scfg, $storeid, $volname, $snap));
    return 1;
}

sub path ($class, $scfg, $volname, $storeid, $snap = undef) {
    my ($type, undef, $vmid) = $class->parse_volname($volname);
    my $export = _export_name($scfg, $storeid, $volname, $snap);
    my $path   = "nbd+unix:///$export?socket=" . _server($scfg, $export)->{socket};
    return wantarray ? ($path, $vmid, $type) : $path;
}

sub qemu_blockdev_options ($class, $scfg, $storeid, $volname, $machine = undef, $options = undef, @) {
    my $export = _export_name($scfg, $storeid, $volname, $options && $options->{'snapshot-name'});
    return {
        driver            => 'nbd',
        server            => { type => 'unix', path => _server($scfg, $export)->{socket} },
        export            => $export,
        'reconnect-delay' => 0 + $RECONNECT_SECONDS,
    };
}

sub map_volume ($class, $storeid, $scfg, $volname, @) {
    die "'$storeid:$volname' has no block device; put containers and TPM state on another storage\n";
}

# The storage

sub activate_storage (@) {
    return 1;
}

sub deactivate_storage (@) {
    return 1;
}

sub status ($class, $storeid, $scfg, @) {
    my ($total, $free) = _query($scfg, 'stat')->@{qw(allocatable_capacity allocatable)};
    die "Cairn reports no capacity; is the cluster upgraded?\n" if !defined $total;
    return ($total, $free, $total - $free, 1);
}

sub list_images ($class, $storeid, $scfg, $vmid = undef, $vollist = undef, @) {
    my ($volumes, @images) = _volumes($scfg, $storeid);
    for my $volname (sort keys $volumes->%*) {
        my ($volid, $owner) = ("$storeid:$volname", ($class->parse_volname($volname))[2]);
        next if $vollist ? !any { $_ eq $volid } $vollist->@* : defined $vmid && $owner ne $vmid;
        my ($size, $created_ns) = $volumes->{$volname}->@{qw(size created_ns)};
        my $ctime = int $created_ns / 1e9;
        push @images, { volid => $volid, vmid => $owner, format => 'raw', size => $size, ctime => $ctime };
    }
    return \@images;
}

# Volumes

sub alloc_image ($class, $storeid, $scfg, $vmid, $format, $volname, $kib) {
    die "unsupported format '$format': Cairn stores raw disks\n" if $format ne 'raw';
    $volname ||= $class->find_free_diskname($storeid, $scfg, $vmid);
    _check_owner($volname, $vmid);
    my $name = _volume_name($scfg, $storeid, $volname);
    _cairn($scfg, 'volume', 'create', $name, _whole_blocks($kib * 1024), _new_volume_options($scfg, $vmid));
    return $volname;
}

sub free_image ($class, $storeid, $scfg, $volname, @) {
    my $name   = _volume_name($scfg, $storeid, $volname);
    my $exists = _volumes($scfg, $storeid)->{$volname};
    my @snaps  = $exists ? keys _snapshots($scfg, $storeid, $volname)->%* : ();
    _require_stopped($scfg, $_) for $name, map { "$name\@$_" } @snaps;
    _cairn($scfg, 'volume', 'delete', '--snapshots', '--yes', $name) if $exists;
    return undef;    ## no critic (ProhibitExplicitReturnUndef)
}

sub create_base ($class, $storeid, $scfg, $volname) {
    die "'$volname' is a base image already\n" if ($class->parse_volname($volname))[5];
    my ($base, $name) = ($volname =~ s/\Avm-/base-/r, _volume_name($scfg, $storeid, $volname));
    _require_stopped($scfg, $name);
    # An interrupted attempt may have left a snapshot with older content.
    $class->volume_snapshot_delete($scfg, $storeid, $volname, $BASE_SNAPSHOT);
    $class->volume_snapshot($scfg, $storeid, $volname, $BASE_SNAPSHOT);
    _cairn($scfg, 'volume', 'rename', $name, _volume_name($scfg, $storeid, $base));
    return $base;
}

# A clone survives the deletion of its origin, so its name does not refer to it.
sub clone_image ($class, $scfg, $storeid, $volname, $vmid, $snap = undef) {
    my $source = _export_name($scfg, $storeid, $volname, $snap);
    die "'$volname' is neither a base image nor a snapshot\n" if $source !~ /\@/;
    my $clone = $class->find_free_diskname($storeid, $scfg, $vmid);
    _cairn($scfg, 'volume', 'clone', $source, _volume_name($scfg, $storeid, $clone), _new_volume_options($scfg, $vmid));
    return $clone;
}

sub rename_volume ($class, $scfg, $storeid, $volname, $vmid, $new_volname = undef) {
    $new_volname ||= $class->find_free_diskname($storeid, $scfg, $vmid);
    $vmid ||= ($class->parse_volname($new_volname))[2];
    _check_owner($new_volname, $vmid);
    my ($old, $new) = map { _volume_name($scfg, $storeid, $_) } $volname, $new_volname;
    _require_stopped($scfg, $old);
    _cairn($scfg, 'volume', 'rename', $old, $new);
    _cairn($scfg, 'volume', 'set',    $new, 'tag.' . _vm_tag($scfg, $vmid));
    return "$storeid:$new_volname";
}

sub volume_size_info ($class, $scfg, $storeid, $volname, @) {
    my $volume = _volume($scfg, $storeid, $volname);
    my ($size, $allocated) = ($volume->{size}, $volume->{chunks} * $volume->{chunk_size});
    return wantarray ? ($size, 'raw', min($size, $allocated), undef) : $size;
}

sub volume_resize ($class, $scfg, $storeid, $volname, $bytes, $running = 0, $snap = undef) {
    die "a snapshot cannot be resized\n" if $snap;
    die "QEMU cannot grow an NBD disk while it runs; shut the virtual machine down first\n" if $running;
    my $name = _volume_name($scfg, $storeid, $volname);
    _require_stopped($scfg, $name);
    _cairn($scfg, 'volume', 'resize', $name, _whole_blocks($bytes));
    return 1;
}

sub volume_has_feature ($class, $scfg, $feature, $storeid, $volname, $snap = undef, @) {
    my $kind = $snap ? 'snap' : ($class->parse_volname($volname))[5] ? 'base' : 'current';
    return ($FEATURES{$feature} // {})->{$kind};
}

# Snapshots

sub volume_qemu_snapshot_method (@) {
    return 'storage';
}

sub volume_snapshot ($class, $scfg, $storeid, $volname, $snap) {
    _cairn($scfg, 'snapshot', 'create', _snapshot_name($scfg, $storeid, $volname, $snap));
    return;
}

sub volume_snapshot_info ($class, $scfg, $storeid, $volname) {
    my @all = values _snapshots($scfg, $storeid, $volname)->%*;
    return { map { $_->{name} => { id => $_->{global_id}, timestamp => int $_->{created_ns} / 1e9 } } @all };
}

# Proxmox VE asks this for every disk before it stops the guest and rolls back the first one.
sub volume_rollback_is_possible ($class, $scfg, $storeid, $volname, $snap, @) {
    _snapshots($scfg, $storeid, $volname)->{$snap} or die "snapshot '$snap' of '$volname' does not exist in Cairn\n";
    return 1;
}

sub volume_snapshot_rollback ($class, $scfg, $storeid, $volname, $snap) {
    _require_stopped($scfg, _volume_name($scfg, $storeid, $volname));
    _cairn($scfg, 'volume', 'rollback', '--yes', _snapshot_name($scfg, $storeid, $volname, $snap));
    return;
}

sub volume_snapshot_delete ($class, $scfg, $storeid, $volname, $snap, @) {
    my $name = _snapshot_name($scfg, $storeid, $volname, $snap);
    _require_stopped($scfg, $name);
    if (_volumes($scfg, $storeid)->{$volname} && _snapshots($scfg, $storeid, $volname)->{$snap}) {
        _cairn($scfg, 'snapshot', 'delete', '--yes', $name);
    }
    return;
}

1;
