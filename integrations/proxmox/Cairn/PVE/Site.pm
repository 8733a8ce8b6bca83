package Cairn::PVE::Site;

# The storages that share a Cairn cluster and a prefix, with the volumes of that cluster as they were at first use.

use 5.036;

use List::Util qw(all any);

use Cairn::PVE::Programs qw(cairn pve_get);
use Cairn::PVE::Record;

sub list ($class) {
    my %sites;
    for my $storage (grep { $_->{type} eq 'cairn' && !$_->{disable} } pve_get('/storage')->@*) {
        my $cluster = $storage->{'cairn-cluster'};
        my $prefix  = $storage->{'cairn-prefix'} // 'pve';
        my $site    = $sites{"$cluster/$prefix"} //= bless { cluster => $cluster, prefix => $prefix }, $class;
        $site->{storages}{ $storage->{storage} } = $storage;
    }
    return @sites{ sort keys %sites };
}

sub _storage ($self, $volid) {
    return $self->{storages}{ $volid =~ s/:.*//r };
}

# The names in Cairn of those disks that are on these storages.
sub volumes_of ($self, @volids) {
    return map { "$self->{prefix}:$_" } grep { $self->_storage($_) } @volids;
}

sub record_name ($self, $vmid) {
    return "$self->{prefix}:vm-$vmid-config";
}

sub volume ($self, $name) {
    $self->{volumes} //= { map { $_->{name} => $_ } cairn($self->{cluster}, qw(volume list))->@* };
    return $self->{volumes}{$name};
}

sub _replications ($self, $name) {
    $self->{replications} //= cairn($self->{cluster}, qw(replication list));
    return grep { $_->{volume} eq $name } $self->{replications}->@*;
}

sub is_replicated ($self, $name) {
    return any { $_->{state} ne 'stopped' } $self->_replications($name);
}

sub is_writable ($self, $name) {
    return $self->volume($name) && all { $_->{role} eq 'primary' } $self->_replications($name);
}

# The replications and mirrors that send the disks of a guest to peers.
sub protection ($self, $guest) {
    my @all = map { $self->_replications($_) } $self->volumes_of($guest->disks);
    return grep { $_->{role} eq 'primary' && $_->{state} ne 'stopped' } @all;
}

# Guests are spread over the nodes that are online and have their storages.
sub choose_node ($self, $vmid, @volids) {
    my @nodes = sort map { $_->{node} } grep { $_->{status} eq 'online' } pve_get('/nodes')->@*;
    for my $storage (grep { $_ && $_->{nodes} } map { $self->_storage($_) } @volids) {
        my %has_storage = map { $_ => 1 } split /,/, $storage->{nodes};
        @nodes = grep { $has_storage{$_} } @nodes;
    }
    die "no node that is online has the storages of guest $vmid\n" if !@nodes;
    return $nodes[$vmid % @nodes];
}

sub _origin ($replication) {
    return $replication->{global_id} =~ s/[.].*//r;
}

sub store ($self, $guest, $content) {
    my $name       = $self->record_name($guest->{vmid});
    my @protection = $self->protection($guest);
    if (!$self->volume($name)) {
        my $disk     = $self->volume($protection[0]{volume});
        my @template = map { "--template=$_" } $disk->{template} // ();
        my $key      = $disk->{encryption_key} // 'none';
        return Cairn::PVE::Record::create($self->{cluster}, $name, $content, @template, "--encrypt=$key");
    }
    my %origins = map { _origin($_) => 1 } @protection;
    if (any { !$origins{ _origin($_) } } $self->_replications($name)) {
        die "the volume $name belongs to a guest of another site with the same VMID\n";
    }
    return Cairn::PVE::Record::update($self->{cluster}, $name, $content);
}

# Makes the stored configuration a member of the guest's group, and sends it where the disks go.
sub protect_record ($self, $guest) {
    my $name   = $self->record_name($guest->{vmid});
    my $tag    = "vm=$self->{prefix}-$guest->{vmid}";
    my $volume = $self->volume($name);
    cairn($self->{cluster}, qw(volume set), $name, "tag.$tag") if !$volume || !$volume->{tags}{vm};
    my %is_covered = map { $_->{peer} => 1 } grep { $_->{state} ne 'stopped' } $self->_replications($name);
    for my $disk ($self->protection($guest)) {
        # A rule for the tag selects the new volume by itself.
        next if $is_covered{ $disk->{peer} }++ || any { $_ eq ($disk->{tag} // q{}) } 'vm', $tag;
        my $schedule = $disk->{schedule};
        my @options  = $schedule ? ("--every=$schedule->{every_seconds}s", "--keep=$schedule->{keep}") : '--mode=sync';
        cairn($self->{cluster}, qw(replication create), $name, "--to=$disk->{peer}", @options);
    }
    return;
}

1;
