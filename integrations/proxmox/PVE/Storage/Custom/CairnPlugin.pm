package PVE::Storage::Custom::CairnPlugin;

# The Proxmox VE storage plug-in for Cairn. It manages volumes with the `cairn` command.
#
# With the transport `device`, each active disk is a block device of the node's attachment service.
#
# With `nbd`, each has a `cairn nbd serve --migratable` in a transient systemd unit, which QEMU reaches through a Unix
# socket. Containers and TPM state also get a block device from `cairn volume attach --migratable`, in a second unit.
#
# The transport can change while guests run. So the files in $RUN_DIR, and not the setting, say what a disk has.

use 5.036;

use Digest::SHA qw(sha256_hex);
use Fcntl       qw(SEEK_END);
use File::Path  qw(make_path);
use IO::Socket::UNIX;
use JSON::PP    qw(decode_json);
use List::Util  qw(any first max min);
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
my $RESIZE_SECONDS    = 15;
my $STREAM_FORMAT     = 'raw+size';   # The size in 8 bytes, little-endian, and then the content.
my $COPY_BYTES        = 1 << 20;
my $DEVICE_DIR        = '/dev/cairn';
my $OWNER_TAG         = 'proxmox.owner';
my $LEGACY_OWNER      = 'legacy';     # Of every storage that was added before there were owners.

# At shutdown, the guests stop first and the cluster's servers last.
my @UNIT_ORDER = (
    'Before=pve-guests.service pve-ha-lrm.service',
    'After=network-online.target cairn-mdsd.target cairn-csd.target',
);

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
        content                => [{ images => 1, rootdir => 1 }, { images => 1 }],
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
        'cairn-owner' => {
            description => 'Only storages with the same owner share disks. A new storage gets a random one.',
            type        => 'string',
            pattern     => '[a-z0-9]{1,32}',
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
        'cairn-transport' => {
            description => 'How QEMU reaches a disk. A new storage gets device, and one without this option uses nbd.',
            type        => 'string',
            enum        => [qw(device nbd)],
        },
    };
}

sub options (@) {
    return {
        'cairn-cluster'  => { fixed => 1 },
        'cairn-prefix'   => { fixed => 1, optional => 1 },
        'cairn-template' => { optional => 1 },
        map { $_ => { optional => 1 } } qw(bwlimit cairn-owner cairn-transport content disable format nodes shared),
    };
}

sub check_config ($class, $storeid, $config, $create, @rest) {
    my $checked = $class->SUPER::check_config($storeid, $config, $create, @rest);
    $checked->{shared} = 1 if $create;
    return $checked;
}

# A node that will not use a storage need not know the cluster.
sub _is_for_this_node ($scfg) {
    my $nodes = $scfg->{nodes} or return 1;
    require PVE::INotify;
    return $nodes->{ PVE::INotify::nodename() };
}

# Proxmox VE saves a storage even if it cannot be used.
sub _check_settings ($storeid, $scfg) {
    return if !_is_for_this_node($scfg);
    my ($cluster, $template) = $scfg->@{qw(cairn-cluster cairn-template)};
    if (!eval { __PACKAGE__->status($storeid, $scfg) }) {
        chomp(my $reason = $@);
        die "this node cannot use the Cairn cluster '$cluster': $reason\n";
    }
    return if !$template || any { $_->{name} eq $template } _query($scfg, 'template', 'list')->@*;
    die "the Cairn cluster '$cluster' has no template '$template'\n";
}

sub on_add_hook ($class, $storeid, $scfg, @) {
    _check_settings($storeid, $scfg);
    # Proxmox VE saves these changes. In `check_config`, they would also apply to every storage that is read.
    $scfg->{'cairn-transport'} //= 'device';
    $scfg->{'cairn-owner'}     //= _new_owner();
    _claim($scfg, $storeid) if _is_for_this_node($scfg);
    return;
}

# A storage can be removed while its cluster is gone.
sub on_delete_hook ($class, $storeid, $scfg, @) {
    return if !_is_for_this_node($scfg) || eval { _release($scfg, $storeid); 1 };
    warn 'the volume ' . _marker_name($scfg, $storeid) . " may remain: $@";    ## no critic (RequireCarping)
    return;
}

# Proxmox VE calls this from version 13 of its API. Other changes, such as `disable`, must work without the cluster.
sub on_update_hook_full ($class, $storeid, $scfg, $update, @) {
    my $template = $update->{'cairn-template'};
    return if !$template || $template eq ($scfg->{'cairn-template'} // q{});
    _check_settings($storeid, { $scfg->%*, $update->%* });
    return;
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

# The project that has the name of the prefix, if there is one. Nodes with full access use it too, because the others
# would not see their disks.
sub _project ($scfg) {
    return first { $_->{name} eq _prefix($scfg) } _query($scfg, 'project', 'list')->@*;
}

sub _new_volume_options ($scfg, $tag) {
    my $template = $scfg->{'cairn-template'};
    my @project  = _project($scfg) ? '--tag=cairn.project=' . _prefix($scfg) : ();
    return ("--tag=$tag", @project, $template ? "--template=$template" : ());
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

sub _find ($scfg, $name) {
    return eval { _query($scfg, 'volume', 'info', '--brief', $name) } // do {
        die $@ if $@ !~ /volume `\Q$name\E` does not exist/;    ## no critic (RequireCarping)
        undef;
    };
}

sub _find_volume ($scfg, $storeid, $volname) {
    return _find($scfg, _volume_name($scfg, $storeid, $volname));
}

sub _volume ($scfg, $storeid, $volname) {
    return _find_volume($scfg, $storeid, $volname) // die "volume '$storeid:$volname' does not exist in Cairn\n";
}

sub _snapshots ($scfg, $storeid, $volname) {
    return { map { $_->{name} => $_ } _query($scfg, 'snapshot', 'list', _volume_name($scfg, $storeid, $volname))->@* };
}

# Owners
#
# Two Proxmox VE clusters with the same prefix and storage id would give their disks the same names. An empty volume,
# which only one of them can create, says whose these names are.

sub _new_owner () {
    open my $random, '<:raw', '/dev/urandom' or die "cannot open /dev/urandom: $!\n";
    my ($owner) = unpack('H*', _read_exactly($random, 8)) =~ /(\w+)/;    # The match removes the taint.
    close $random or die "cannot close /dev/urandom: $!\n";
    return $owner;
}

sub _owner ($scfg) {
    return $scfg->{'cairn-owner'} // $LEGACY_OWNER;
}

sub _marker_name ($scfg, $storeid) {
    return _prefix($scfg) . ":$storeid:owner";
}

sub _marked_owner ($scfg, $storeid) {
    my $marker = _find($scfg, _marker_name($scfg, $storeid));
    return $marker && ($marker->{tags}{$OWNER_TAG} // $LEGACY_OWNER);
}

# Returns the owner afterwards, which may be another.
sub _mark ($scfg, $storeid) {
    my ($name, $owner) = (_marker_name($scfg, $storeid), _owner($scfg));
    # Disks without a marker are those of a cluster that has not been upgraded yet.
    return $LEGACY_OWNER if $owner ne $LEGACY_OWNER && _volumes($scfg, $storeid)->%*;
    my @options = _new_volume_options($scfg, "$OWNER_TAG=$owner");
    return $owner if eval { _cairn($scfg, 'volume', 'create', $name, $BLOCK_SIZE, @options); 1 };
    chomp(my $reason = $@);
    # A full quota must not take the disks from an upgraded storage.
    return _marked_owner($scfg, $storeid)
        // ($owner eq $LEGACY_OWNER ? $owner : die "cannot create the volume $name: $reason\n");
}

sub _claim ($scfg, $storeid) {
    my $owner = _marked_owner($scfg, $storeid) // _mark($scfg, $storeid);
    return if $owner eq _owner($scfg);
    my $names = _prefix($scfg) . ":$storeid:*";
    die "the volumes $names belong to another Proxmox VE cluster; add the storage with another --cairn-prefix, "
        . "or set --cairn-owner $owner if they are this cluster's\n";
}

sub _release ($scfg, $storeid) {
    return if (_marked_owner($scfg, $storeid) // q{}) ne _owner($scfg) || _volumes($scfg, $storeid)->%*;
    _cairn($scfg, 'volume', 'delete', '--yes', _marker_name($scfg, $storeid));
    return;
}

# NBD servers

# Names are hashed, because the path of a socket has at most 107 bytes.
sub _server ($scfg, $export) {
    my $key = substr sha256_hex("$scfg->{'cairn-cluster'}/$export"), 0, 24;
    return { unit => "cairn-pve-$key.service", map { $_ => "$RUN_DIR/$key.$_" } qw(socket id lock) };
}

# The block device of an export. The file `mapped` exists while this node may have it in a unit of its own.
# The file `attached` does so for the attachment service.
sub _device ($scfg, $export) {
    my $server = _server($scfg, $export);
    return {
        unit     => $server->{unit} =~ s/[.]service\z/-device.service/r,
        mapped   => $server->{id}   =~ s/id\z/mapped/r,
        attached => $server->{id}   =~ s/id\z/attached/r,
        lock     => $server->{lock},
        path     => "$DEVICE_DIR/$export",
    };
}

sub _uses_devices ($scfg) {
    return ($scfg->{'cairn-transport'} // 'nbd') eq 'device';
}

sub _is_mapped ($device) {
    return -e $device->{mapped} && -b $device->{path} && _is_running($device);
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

sub _stop_unit ($owner) {
    # Stopping a unit that has already ended, and so is unknown, is an error.
    if (!eval { _run('systemctl', 'stop', $owner->{unit}); 1 }) {
        my $error = $@;
        die $error if _is_running($owner);    ## no critic (RequireCarping)
    }
    return;
}

sub _stop ($server) {
    _stop_unit($server);
    unlink $server->{id}, $server->{socket};
    return;
}

sub _start_unit ($owner, $description, $properties, @command) {
    _run('systemd-run', '--quiet', '--collect', "--unit=$owner->{unit}", "--description=$description",
        (map { "--property=$_" } $properties->@*, 'LimitMEMLOCK=infinity', @UNIT_ORDER), @command);
    return;
}

sub _start ($scfg, $server, $export, $id) {
    my @properties = (
        'Restart=on-failure',
        'RestartPreventExitStatus=5',    # An operator has revoked the session.
        'RestartSec=300ms',
        'StartLimitIntervalSec=0',
        'OOMScoreAdjust=-500',
        'NotifyAccess=all',              # An upgrade hands the server over to a new main process.
        'ExecStop=-/usr/share/cairn-pve/stop-server',
    );
    my @serve = ('nbd', 'serve', $export, '--no-tcp', "--unix=$server->{socket}");
    push @serve, '--migratable' if $export !~ /\@/;
    file_set_contents($server->{id}, $id);
    _start_unit($server, "Cairn NBD server of $export", \@properties, _cairn_command($scfg, @serve));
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

# Removes this node's block device of an export. Cairn refuses that while the device is mounted or open.
sub _unmap ($scfg, $export) {
    my $device = _device($scfg, $export);
    return if !-e $device->{mapped} && !-e $device->{attached};
    _locked(
        $device,
        sub {
            _cairn($scfg, 'volume', 'detach', $export);
            _stop_unit($device) if -e $device->{mapped};
            unlink $device->{mapped}, $device->{attached};
        }
    );
    return;
}

sub _require_stopped ($scfg, $export) {
    _unmap($scfg, $export);
    _stop_if_idle($scfg, $export) or die "'$export' is in use on this node\n";
    return;
}

# The volume or the snapshot behind an export.
sub _source ($scfg, $storeid, $volname, $export) {
    my $volume = _volume($scfg, $storeid, $volname);
    my ($snap) = $export =~ /\@(.+)/ or return $volume;
    return _snapshots($scfg, $storeid, $volname)->{$snap} // die "snapshot '$export' does not exist in Cairn\n";
}

sub _attach ($scfg, $storeid, $volname, $export) {
    my $device = _device($scfg, $export);
    # A guest from before the change of the transport may have this one open.
    return $device->{path} if _is_mapped($device);
    my $id = join q{/}, _source($scfg, $storeid, $volname, $export)->@{qw(global_id id)};
    # Another node may have deleted what is attached, and used the name again.
    my $is_stale = -e $device->{attached} && file_get_contents($device->{attached}) ne $id;
    _unmap($scfg, $export) if $is_stale || -e $device->{mapped};
    _stop_if_idle($scfg, $export) if !_has_clients(_server($scfg, $export));
    # Without the service, `volume attach` would leave its processes in the unit of the caller.
    _run('systemctl', 'start', "cairn-attach\@$scfg->{'cairn-cluster'}.service");
    _locked(
        $device,
        sub {
            file_set_contents($device->{attached}, $id);
            _cairn($scfg, 'volume', 'attach', '--migratable', $export);
        }
    );
    return $device->{path};
}

sub activate_volume ($class, $storeid, $scfg, $volname, $snap = undef, @) {
    my $export = _export_name($scfg, $storeid, $volname, $snap);
    if (_uses_devices($scfg)) {
        _attach($scfg, $storeid, $volname, $export);
        return 1;
    }
    my $source = _source($scfg, $storeid, $volname, $export);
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

# Proxmox VE does not count activations, so a server or a device stays while another task or a guest uses it.
sub deactivate_volume ($class, $storeid, $scfg, $volname, $snap = undef, @) {
    my $export = _export_name($scfg, $storeid, $volname, $snap);
    _stop_if_idle($scfg, $export);
    return $class->unmap_volume($storeid, $scfg, $volname, $snap);
}

sub path ($class, $scfg, $volname, $storeid, $snap = undef) {
    my ($type, undef, $vmid) = $class->parse_volname($volname);
    my $export = _export_name($scfg, $storeid, $volname, $snap);
    my $socket = _server($scfg, $export)->{socket};
    my $path   = _uses_devices($scfg) ? _device($scfg, $export)->{path} : "nbd+unix:///$export?socket=$socket";
    return wantarray ? ($path, $vmid, $type) : $path;
}

sub qemu_blockdev_options ($class, $scfg, $storeid, $volname, $machine = undef, $options = undef, @) {
    my $export = _export_name($scfg, $storeid, $volname, $options && $options->{'snapshot-name'});
    return { driver => 'host_device', filename => _device($scfg, $export)->{path} } if _uses_devices($scfg);
    return {
        driver            => 'nbd',
        server            => { type => 'unix', path => _server($scfg, $export)->{socket} },
        export            => $export,
        'reconnect-delay' => 0 + $RECONNECT_SECONDS,
    };
}

# Block devices

sub map_volume ($class, $storeid, $scfg, $volname, $snap = undef, @) {
    my $export = _export_name($scfg, $storeid, $volname, $snap);
    my $device = _device($scfg, $export);
    return _attach($scfg, $storeid, $volname, $export) if _uses_devices($scfg) || -e $device->{attached};
    return $device->{path} if _is_mapped($device);
    _source($scfg, $storeid, $volname, $export);
    # The first to open a volume gets its lease, and the others forward to that. So the server steps back.
    _stop_if_idle($scfg, $export);
    _locked(
        $device,
        sub {
            return if _is_mapped($device);
            _stop_unit($device);
            file_set_contents($device->{mapped}, q{});
            # The processes of the device stay in the unit, and so outlive the task and the guest's own unit.
            my @attach = _cairn_command($scfg, 'volume', 'attach', '--migratable', $export);
            my @oneshot = ('Type=oneshot', 'RemainAfterExit=yes');
            eval { _start_unit($device, "Cairn block device of $export", \@oneshot, @attach); 1 }
                or die "'$export' got no block device; see 'journalctl -u $device->{unit}'\n";
        }
    );
    $class->activate_volume($storeid, $scfg, $volname, $snap);
    return $device->{path};
}

sub unmap_volume ($class, $storeid, $scfg, $volname, $snap = undef, @) {
    return 1 if eval { _unmap($scfg, _export_name($scfg, $storeid, $volname, $snap)); 1 };
    my $problem = "the block device of '$storeid:$volname' stays: $@";
    # Only this failure keeps a migration from mounting the file system a second time.
    die $problem if !$snap && $problem !~ /has the device .* open/;    ## no critic (RequireCarping)
    warn $problem;                                                     ## no critic (RequireCarping)
    return 1;
}

sub _device_size ($device) {
    open my $file, '<', $device->{path} or die "cannot open $device->{path}: $!\n";
    my $size = sysseek $file, 0, SEEK_END;
    close $file or die "cannot close $device->{path}: $!\n";
    return $size;
}

# The storage

# Proxmox VE calls this before it lists, creates, activates or deletes a disk.
sub activate_storage ($class, $storeid, $scfg, @) {
    _claim($scfg, $storeid);
    return 1;
}

sub deactivate_storage (@) {
    return 1;
}

sub status ($class, $storeid, $scfg, @) {
    my ($total, $free) = _query($scfg, 'stat')->@{qw(allocatable_capacity allocatable)};
    die "Cairn reports no capacity\n" if !defined $total;
    my $project = _project($scfg);
    if ($project && $project->{quota}) {
        my $used = $project->{size} + ($project->{files_size} // 0);
        $total = min($total, $project->{quota});
        $free  = min($free, max(0, $project->{quota} - $used));
    }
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
    my $name    = _volume_name($scfg, $storeid, $volname);
    my @options = _new_volume_options($scfg, _vm_tag($scfg, $vmid));
    _cairn($scfg, 'volume', 'create', $name, _whole_blocks($kib * 1024), @options);
    return $volname;
}

sub free_image ($class, $storeid, $scfg, $volname, @) {
    my $name   = _volume_name($scfg, $storeid, $volname);
    my $exists = _find_volume($scfg, $storeid, $volname);
    my @snaps  = $exists ? keys _snapshots($scfg, $storeid, $volname)->%* : ();
    _require_stopped($scfg, $_) for $name, map { "$name\@$_" } @snaps;
    _cairn($scfg, 'volume', 'delete', '--snapshots', '--yes', $name) if $exists;
    return undef;    ## no critic (ProhibitExplicitReturnUndef)
}

sub _make_base ($scfg, $storeid, $volname, $base) {
    my $name = _volume_name($scfg, $storeid, $volname);
    _require_stopped($scfg, $name);
    # An interrupted attempt may have left a snapshot with older content.
    __PACKAGE__->volume_snapshot_delete($scfg, $storeid, $volname, $BASE_SNAPSHOT);
    __PACKAGE__->volume_snapshot($scfg, $storeid, $volname, $BASE_SNAPSHOT);
    _cairn($scfg, 'volume', 'rename', $name, _volume_name($scfg, $storeid, $base));
    return $base;
}

sub create_base ($class, $storeid, $scfg, $volname) {
    die "'$volname' is a base image already\n" if ($class->parse_volname($volname))[5];
    return _make_base($scfg, $storeid, $volname, $volname =~ s/\Avm-/base-/r);
}

# A clone survives the deletion of its origin, so its name does not refer to it.
sub clone_image ($class, $scfg, $storeid, $volname, $vmid, $snap = undef) {
    my $source = _export_name($scfg, $storeid, $volname, $snap);
    die "'$volname' is neither a base image nor a snapshot\n" if $source !~ /\@/;
    my $clone   = $class->find_free_diskname($storeid, $scfg, $vmid);
    my @options = _new_volume_options($scfg, _vm_tag($scfg, $vmid));
    _cairn($scfg, 'volume', 'clone', $source, _volume_name($scfg, $storeid, $clone), @options);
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

sub _monitor ($vmid, $command, %arguments) {
    require PVE::QemuServer::Monitor;
    return PVE::QemuServer::Monitor::mon_cmd($vmid, $command, %arguments, timeout => $START_SECONDS);
}

# QEMU learns the size of an NBD disk only when it connects, and reconnects only for a request. So this restarts the
# server, and reads until QEMU accepts the new size.
sub _reconnect ($vmid, $server, $node, $bytes) {
    _run('systemctl', 'restart', $server->{unit});
    _wait_until($START_SECONDS, sub { _is_listening($server) })
        or die "the NBD server did not restart; see 'journalctl -u $server->{unit}'\n";
    my $error;
    my $has_grown = sub {
        _monitor($vmid, 'human-monitor-command', 'command-line' => qq{qemu-io $node "read -q 0 $BLOCK_SIZE"});
        return 1 if eval { _monitor($vmid, 'block_resize', 'node-name' => $node, size => 0 + $bytes); 1 };
        chomp($error = $@);
        return 0;
    };
    _wait_until($RESIZE_SECONDS, $has_grown)
        or die "the disk has grown, but VM $vmid sees that only after a restart: $error\n";
    return;
}

# The guest is paused meanwhile, because a request that meets the stopping server would fail.
sub _grow_in_qemu ($vmid, $server, $bytes) {
    my $disk = first { index($_->{file} // q{}, $server->{socket}) >= 0 }
        map { $_->{inserted} // () } _monitor($vmid, 'query-block')->@*;
    return if !$disk || $disk->{image}{'virtual-size'} >= $bytes;
    my $was_running = _monitor($vmid, 'query-status')->{running};
    my $is_done     = eval {
        _monitor($vmid, 'stop') if $was_running;
        _locked($server, sub { _reconnect($vmid, $server, $disk->{'node-name'}, $bytes) });
        1;
    };
    my $error = $@;
    _monitor($vmid, 'cont') if $was_running;
    die $error if !$is_done;    ## no critic (RequireCarping)
    return;
}

# `$running` is false for a container, even while that runs.
sub volume_resize ($class, $scfg, $storeid, $volname, $bytes, $running = 0, $snap = undef) {
    die "a snapshot cannot be resized\n" if $snap;
    my ($name, $size) = (_volume_name($scfg, $storeid, $volname), _whole_blocks($bytes));
    my ($server, $device) = (_server($scfg, $name), _device($scfg, $name));
    _cairn($scfg, 'volume', 'resize', $name, $size, -e $device->{attached} ? '--wait' : ());
    _grow_in_qemu(($class->parse_volname($volname))[2], $server, $size) if $running && _has_clients($server);
    if (-e $device->{mapped} && -b $device->{path}) {
        _wait_until($RESIZE_SECONDS, sub { _device_size($device) >= $size })
            or die "the disk has grown, but $device->{path} has not; restart the guest\n";
    }
    return 1;
}

sub volume_has_feature ($class, $scfg, $feature, $storeid, $volname, $snap = undef, @) {
    my $kind = $snap ? 'snap' : ($class->parse_volname($volname))[5] ? 'base' : 'current';
    return ($FEATURES{$feature} // {})->{$kind};
}

# Export and import

sub volume_export_formats ($class, $scfg, $storeid, $volname, $snap = undef, $base = undef, $with_snapshots = 0, @) {
    return defined $base || $with_snapshots ? () : $STREAM_FORMAT;
}

sub volume_import_formats ($class, @arguments) {
    return $class->volume_export_formats(@arguments);
}

# A stream needs no device, and would only fill the page cache of one.
sub _over_nbd ($scfg) {
    return { $scfg->%*, 'cairn-transport' => 'nbd' };
}

sub _check_stream ($format, $base, $with_snapshots) {
    die "unsupported format '$format': Cairn exports and imports $STREAM_FORMAT\n" if $format ne $STREAM_FORMAT;
    die "a stream of $STREAM_FORMAT holds no snapshots, and is not incremental\n"  if defined $base || $with_snapshots;
    return;
}

sub _read_exactly ($from, $length) {
    my $data = q{};
    while (length $data < $length) {
        my $count = sysread $from, $data, $length - length $data, length $data;
        next if !defined $count && $!{EINTR};
        $count // die "cannot read the stream: $!\n";
        $count or die "the stream ends before the disk does\n";
    }
    return $data;
}

sub _write_all ($to, $data) {
    while (length $data) {
        my $count = syswrite $to, $data;
        next if !defined $count && $!{EINTR};
        $count // die "cannot write the stream: $!\n";
        substr $data, 0, $count, q{};
    }
    return;
}

# Copies `$size` bytes from the output of nbdcopy (`-|`) to `$stream`, or from that to its input (`|-`).
sub _copy ($mode, $stream, $size, @arguments) {
    local $SIG{PIPE} = 'IGNORE';
    open my $pipe, $mode, 'nbdcopy', @arguments    ## no critic (RequireBriefOpen)
        or die "cannot run nbdcopy, which is in the package libnbd-bin: $!\n";
    my ($from, $to) = $mode eq '-|' ? ($pipe, $stream) : ($stream, $pipe);
    for (my $rest = $size; $rest > 0; $rest -= $COPY_BYTES) {
        _write_all($to, _read_exactly($from, min($rest, $COPY_BYTES)));
    }
    close $pipe or die "nbdcopy failed with status $?\n";
    return;
}

sub volume_export ($class, $scfg, $storeid, $stream, $volname, $format, $snap = undef, $base = undef, $all = 0, @) {
    _check_stream($format, $base, $all);
    $scfg = _over_nbd($scfg);
    my $export     = _export_name($scfg, $storeid, $volname, $snap);
    my $was_active = -e _server($scfg, $export)->{id};
    $class->activate_volume($storeid, $scfg, $volname, $snap);
    my $is_done = eval {
        my $size = _source($scfg, $storeid, $volname, $export)->{size};
        _write_all($stream, pack 'Q<', $size);
        _copy('-|', $stream, $size, scalar $class->path($scfg, $volname, $storeid, $snap), q{-});
        1;
    };
    my $error = $@;
    _stop_if_idle($scfg, $export) if !$was_active;
    die $error if !$is_done;    ## no critic (RequireCarping)
    return;
}

sub volume_import ($class, $scfg, $storeid, $stream, $volname, $format, @rest) {
    my (undef, $base, $all, $may_rename) = @rest;
    _check_stream($format, $base, $all);
    $scfg = _over_nbd($scfg);
    my ($vmid, $is_base) = ($class->parse_volname($volname))[2, 5];
    my $is_taken = _find_volume($scfg, $storeid, $volname);
    die "volume '$storeid:$volname' exists already\n" if $is_taken && !$may_rename;
    my ($size) = unpack('Q<', _read_exactly($stream, 8)) =~ /(\d+)/;    # The match removes the taint.
    # A base image is read-only, so it is filled under the name of a disk.
    my $wanted   = $is_taken || $is_base ? undef : $volname;
    my $disk     = $class->alloc_image($storeid, $scfg, $vmid, 'raw', $wanted, $size / 1024);
    my $imported = eval {
        $class->activate_volume($storeid, $scfg, $disk);
        my $path = $class->path($scfg, $disk, $storeid);
        _copy('|-', $stream, $size, '--flush', '--destination-is-zero', q{-}, $path);
        $class->deactivate_volume($storeid, $scfg, $disk);
        $is_base ? _make_base($scfg, $storeid, $disk, $is_taken ? $disk =~ s/\Avm-/base-/r : $volname) : $disk;
    };
    return "$storeid:$imported" if $imported;
    my $error = $@;
    eval { $class->free_image($storeid, $scfg, $disk); 1 } or $error .= "'$storeid:$disk' is incomplete and stays: $@";
    die $error;    ## no critic (RequireCarping)
}

# Snapshots

# The file system of a container is mounted on this node, and has data in its cache.
sub volume_snapshot_needs_fsfreeze (@) {
    return 1;
}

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

# The clients that have a volume open, if there are more than this node's server and device, which a rollback stops.
# `$name` is not taken from `$volume`, which is tainted in pvedaemon.
sub _other_clients ($scfg, $name, $volume) {
    my $holder = $volume->{holder} ? $volume->{holder}{client} : -1;
    my %own = ("nbd $name" => _server($scfg, $name), "device $name" => _device($scfg, $name));
    my (%clients, @others);
    my @hosts  = map { $_->{host} } grep { $_->{volume} eq $name } _query($scfg, 'volume', 'attachments')->@*;
    my $device = _device($scfg, $name);
    # The attachment service also adopts a device that was mapped without it.
    my $is_attached = (-e $device->{attached} || -e $device->{mapped}) && -b $device->{path};
    return map { "a device on $_" } @hosts if @hosts > ($is_attached ? 1 : 0);
    my @listed = _query($scfg, 'stat')->{clients}->@*;
    # A node that is limited to a project does not see the sessions of administrators.
    return "client $holder" if $holder != -1 && $volume->{tags}{'cairn.project'} && !any { $_->{id} == $holder } @listed;
    # Only one of the servers that share a volume holds it. The others take over when that one stops.
    for my $client (@listed) {
        $client->{purpose} =~ s/\Alimited //;
        next if $is_attached && $client->{purpose} eq 'attach';
        push $clients{ $client->{purpose} }->@*, $client if $own{ $client->{purpose} } || $client->{id} == $holder;
    }
    for my $purpose (sort keys %clients) {
        my $own       = $own{$purpose};
        my $own_count = $own && -e ($own->{id} // $own->{mapped}) && _is_running($own) ? 1 : 0;
        push @others, $clients{$purpose}->@* if $clients{$purpose}->@* > $own_count;
    }
    return map { "'$_->{purpose}' on $_->{host} (client $_->{id})" } @others;
}

# Proxmox VE asks this for every disk before it stops the guest and rolls back the first one.
sub volume_rollback_is_possible ($class, $scfg, $storeid, $volname, $snap, @) {
    my $name   = _volume_name($scfg, $storeid, $volname);
    my $volume = _query($scfg, 'volume', 'info', $name);
    any { $_->{name} eq $snap } $volume->{snapshots}->@*
        or die "snapshot '$snap' of '$volname' does not exist in Cairn\n";
    # Devices are among the clients, where this node's own is told from the others.
    my @lasting   = grep { $_->{prevents_rollback} && !$_->{is_device} } $volume->{dependents}->@*;
    my @obstacles = map  { $_->{description} } @lasting;
    my @clients   = _other_clients($scfg, $name, $volume);
    push @obstacles, 'is in use by ' . join(' and ', @clients) . '; stop what does not belong to the guest' if @clients;
    die "'$storeid:$volname' cannot be rolled back: it " . join(', and ', @obstacles) . "\n" if @obstacles;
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
    if (_find_volume($scfg, $storeid, $volname) && _snapshots($scfg, $storeid, $volname)->{$snap}) {
        _cairn($scfg, 'snapshot', 'delete', '--yes', $name);
    }
    return;
}

1;
