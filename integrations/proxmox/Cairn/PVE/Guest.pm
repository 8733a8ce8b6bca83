package Cairn::PVE::Guest;

# A virtual machine or a container of this Proxmox VE cluster, on any of its nodes.

use 5.036;

use Fcntl      qw(O_CREAT O_EXCL O_WRONLY);
use File::Path qw(make_path);

use Cairn::PVE::Programs qw(pve_get run);
use PVE::Tools           qw(file_get_contents file_set_contents);

my %DIRECTORIES      = (qemu => 'qemu-server', lxc => 'lxc');
my $DISK_KEY         = qr/rootfs|(?:ide|sata|scsi|virtio|efidisk|tpmstate|mp)\d+/;
my $STANDBY_LOCK     = "lock: migrate\n";
my $SHUTDOWN_SECONDS = 180;
my $START_SECONDS    = 60;

sub pve_dir () {
    return $ENV{CAIRN_PVE_DIR} // '/etc/pve';
}

# `$node` and `$vmid` may be `*`.
sub find ($class, $node, $vmid) {
    my @guests;
    for my $type (sort keys %DIRECTORIES) {
        for my $path (glob pve_dir() . "/nodes/$node/$DIRECTORIES{$type}/$vmid.conf") {
            my ($owner, $id) = $path =~ m{([^/]+)/[^/]+/(\d+)[.]conf\z} or next;
            push @guests, bless { type => $type, node => $owner, vmid => $id, path => $path }, $class;
        }
    }
    return @guests;
}

# The new guest stands by. Proxmox VE's file system refuses the file also if another node or type has the VMID.
sub create ($class, $node, $vmid, $saved) {
    my $directory = $DIRECTORIES{ $saved->{type} } // die "the stored guest has an unknown type\n";
    my $path      = pve_dir() . "/nodes/$node/$directory/$vmid.conf";
    sysopen my $file, $path, O_WRONLY | O_CREAT | O_EXCL or die "cannot create $path: $!\n";
    print {$file} $STANDBY_LOCK, $saved->{config};
    close $file or die "cannot write $path: $!\n";
    return ($class->find($node, $vmid))[0];
}

# The volume ids of the disks in a configuration. Proxmox VE generates a missing cloud-init CD-ROM itself.
sub disks_in ($config) {
    my @drives = grep { !/\bmedia=cdrom\b/ } $config =~ /^(?:$DISK_KEY):[ ]*(.+)$/mg;
    return map { /(?:\A|,)(?:file=|volume=)?([\w.-]+:[^,\s]+)/a } @drives;
}

# The current configuration, and the sections after it: pending changes and snapshots.
sub _parts ($self) {
    my ($current, $sections) = file_get_contents($self->{path}) =~ /\A(.*?)(^\[.*)?\z/ms;
    return ($current =~ s/\n*\z/\n/r, $sections ? "\n$sections" : q{});
}

sub config ($self) {
    return ($self->_parts)[0];
}

sub disks ($self) {
    return disks_in($self->config);
}

sub stands_by ($self) {
    return scalar $self->config =~ /^\Q$STANDBY_LOCK\E/m;
}

sub is_hibernated ($self) {
    return scalar $self->config =~ /^vmstate:/m;
}

# A hibernated guest must not resume over disks that the other site has written.
sub _without_run_state ($config) {
    return $config =~ s/^(?:lock|vmstate|running[\w-]+):.*\n//mgr;
}

sub _firewall_path ($self) {
    return pve_dir() . "/firewall/$self->{vmid}.fw";
}

# What another site needs. Snapshots are not replicated.
sub describe ($self) {
    return {
        type     => $self->{type},
        config   => _without_run_state($self->config) =~ s/^parent:.*\n//mr,
        firewall => -e $self->_firewall_path ? file_get_contents($self->_firewall_path) : undef,
    };
}

sub matches ($self, $saved) {
    my $text = sub ($guest) { join "\n", sort(split /\n/, $guest->{config}), $guest->{firewall} // q{} };
    return $text->($self->describe) eq $text->($saved);
}

# The lock keeps Proxmox VE from starting or destroying the guest.
sub stand_by ($self) {
    my ($current, $sections) = $self->_parts;
    file_set_contents($self->{path}, _without_run_state($current) . $STANDBY_LOCK . $sections);
    return;
}

# Removes the lock, and applies `$saved` if that is given. The snapshots of this site stay.
sub take_over ($self, $saved) {
    my ($current, $sections) = $self->_parts;
    if ($saved) {
        die "the stored guest is not of the type $self->{type}\n" if $saved->{type} ne $self->{type};
        $current = join q{}, $saved->{config}, $current =~ /^(parent:.*\n)/m;
        if (defined $saved->{firewall}) {
            make_path(pve_dir() . '/firewall');
            file_set_contents($self->_firewall_path, $saved->{firewall});
        }
        elsif (-e $self->_firewall_path) {
            unlink $self->_firewall_path or die "cannot remove the old firewall rules: $!\n";
        }
    }
    file_set_contents($self->{path}, _without_run_state($current) . $sections);
    return;
}

# Callers that ask about many guests share `$cache`, because each call of the API takes about a second.
sub is_running ($self, $cache = {}) {
    my $path = "/nodes/$self->{node}/$self->{type}";
    $cache->{$path} //= { map { $_->{vmid} => $_->{status} } pve_get($path)->@* };
    return ($cache->{$path}{ $self->{vmid} } // die "$self->{node} does not list the guest\n") ne 'stopped';
}

# For a resource of Proxmox VE's HA manager, the call only queues a request.
sub _change_state ($self, $seconds, $action, @options) {
    my $is_done = sub { $action eq 'start' ? $self->is_running : !$self->is_running };
    return if $is_done->();
    run('pvesh', 'create', "/nodes/$self->{node}/$self->{type}/$self->{vmid}/status/$action", @options);
    my $deadline = time + $seconds;
    until ($is_done->()) {
        die "the $action of guest $self->{vmid} failed; see the tasks of $self->{node}\n" if time > $deadline;
        sleep 1;
    }
    return;
}

sub start ($self) {
    return $self->_change_state($START_SECONDS, 'start');
}

sub shut_down ($self) {
    return $self->_change_state($SHUTDOWN_SECONDS + $START_SECONDS,
        'shutdown', '--forceStop=1', "--timeout=$SHUTDOWN_SECONDS");
}

sub power_off ($self) {
    return $self->_change_state($START_SECONDS, 'stop', '--skiplock=1');
}

1;
