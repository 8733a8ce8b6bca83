package Cairn::PVE::Recovery;

# Guests follow their volumes to another site. Design: docs/design/machines.md.

use 5.036;

use Digest::SHA    qw(sha256_hex);
use File::Basename qw(dirname);
use File::Path     qw(make_path);
use JSON::PP       ();
use List::Util     qw(all any first);

use Cairn::PVE::Guest;
use Cairn::PVE::Programs qw(cairn);
use Cairn::PVE::Record;
use Cairn::PVE::Site;
use PVE::INotify;
use PVE::Tools qw(file_get_contents file_set_contents);

my %STEPS = (check => \&_check_consent, start => \&_start, stop => \&_stop, standby => \&_stand_by);

# A mark is an empty file that all nodes see, and that only root can create.
sub _mark (@names) {
    /\A\w[\w.-]*\z/a or die "'$_' is not a valid name\n" for @names;
    return join q{/}, Cairn::PVE::Guest::pve_dir(), 'priv/cairn', @names;
}

sub _set_mark (@names) {
    make_path(dirname(_mark(@names)));
    file_set_contents(_mark(@names), q{});
    return;
}

sub _clear_mark (@names) {
    my $path = _mark(@names);
    unlink $path or $!{ENOENT} or die "cannot remove $path: $!\n";
    return;
}

sub accept_peer ($cluster, $peer) {
    any { $_ eq $peer } cairn($cluster, qw(ha accept))->@*
        or die "the cluster $cluster does not accept '$peer'; run `cairn -c $cluster ha accept $peer` first\n";
    return _set_mark('accepted', $cluster, $peer);
}

sub revoke_peer ($cluster, $peer) {
    die "the guests of '$peer' are not accepted in $cluster\n" if !-e _mark('accepted', $cluster, $peer);
    return _clear_mark('accepted', $cluster, $peer);
}

# A guest that is down only because of a failover counts as running.
sub _content ($guest, $states = {}) {
    my $starts = $guest->is_running($states) || -e _mark('starts', $guest->{vmid});
    return { $guest->describe->%*, starts => $starts ? JSON::PP::true : JSON::PP::false };
}

# Returns a digest of what is stored. Nothing is written if that is in `$known`.
sub _save_guest ($site, $guest, $known, $states) {
    return if $guest->stands_by || $guest->config =~ /^template: 1/m || !$site->protection($guest);
    my $name    = $site->record_name($guest->{vmid});
    my $content = _content($guest, $states);
    my $digest  = sha256_hex($site->{cluster}, $name, (stat $guest->{path})[9], Cairn::PVE::Record::encode($content));
    $site->store($guest, $content) if !$known->{$digest} || !$site->volume($name);
    $site->protect_record($guest);
    my %is_protected = map { $_->{volume} => 1 } $site->protection($guest);
    for my $volid (grep { !$is_protected{"$site->{prefix}:$_"} } $guest->disks) {
        warn "guest $guest->{vmid} would not start at another site, because $volid is not replicated\n";
    }
    return $digest;
}

# Stores the configurations of this node's protected guests. One that fails does not hold up the others.
sub save () {
    my $path  = ($ENV{RUNTIME_DIRECTORY} // '/run/cairn-pve-save') . '/digests';
    my %known = map { $_ => 1 } -e $path ? split q{ }, file_get_contents($path) : ();
    my (@digests, @errors, %states);
    for my $site (Cairn::PVE::Site->list) {
        for my $guest (Cairn::PVE::Guest->find(PVE::INotify::nodename(), q{*})) {
            eval { push @digests, _save_guest($site, $guest, \%known, \%states); 1 }
                or push @errors, "the configuration of guest $guest->{vmid} is not stored: $@";
        }
    }
    make_path(dirname($path));
    file_set_contents($path, "@digests");
    die @errors if @errors;    ## no critic (RequireCarping)
    return;
}

# The hooks `failover` and `failover-check`. They ignore the machines of other platforms, and templates.
sub failover ($step, $machine, @volumes) {
    my $act     = $STEPS{$step}       // die "unknown step '$step'\n";
    my $cluster = $ENV{CAIRN_CLUSTER} // die "CAIRN_CLUSTER is not set; the bridge runs this command\n";
    my ($prefix, $vmid) = $machine =~ /\A([a-z][a-z0-9]*)-([1-9]\d{2,8})\z/a or return;
    return if !any { /\A$prefix:(?:[^:]+:)?vm-$vmid-/ } @volumes;
    return if any { /\A$prefix:[^:]+:base-$vmid-/ } @volumes;
    my $site = first { $_->{cluster} eq $cluster && $_->{prefix} eq $prefix } Cairn::PVE::Site->list;
    my $arrives = $step eq 'check' || $step eq 'start';
    return if !$site && !$arrives;
    die "no storage has the Cairn cluster $cluster and the prefix $prefix\n" if !$site;

    # A VMID alone proves nothing. The guest is this machine only if it uses one of the volumes.
    my %is_switched = map { $_ => 1 } @volumes;
    my ($guest) = Cairn::PVE::Guest->find(q{*}, $vmid);
    my $is_same = $guest && any { $is_switched{$_} } $site->volumes_of($guest->disks);
    return if !$is_same && !$arrives;
    die "the VMID $vmid is taken by another guest on $guest->{node}\n" if $guest && !$is_same;
    return $act->($site, $guest, $vmid, \%is_switched);
}

sub _stop ($site, $guest, $vmid, $is_switched) {
    my $name = $site->record_name($vmid);
    die "the configuration of guest $vmid is not replicated yet; run `cairn-pve save` on $guest->{node}\n"
        if !$is_switched->{$name} && !$site->is_replicated($name);
    die "guest $vmid is hibernated, and its memory cannot follow it; resume it first\n" if $guest->is_hibernated;
    _set_mark('starts', $vmid) if $guest->is_running;
    # Before a failback, the step also comes for a guest that stands by.
    if ($is_switched->{$name} && !$guest->stands_by) {
        Cairn::PVE::Record::update($site->{cluster}, $name, _content($guest));
    }
    return $guest->shut_down;
}

sub _stand_by ($site, $guest, $vmid, @) {
    $guest->power_off;
    $guest->stand_by;
    return _clear_mark('starts', $vmid);
}

sub _check_disks ($site, $is_switched, @volids) {
    for my $volid (@volids) {
        my $name = "$site->{prefix}:$volid";
        if (!$site->volumes_of($volid)) {
            die "the disk $volid needs a Cairn storage of that name\n" if $is_switched->{$name};
            next;
        }
        my $renamed = first { /\A\Q$name\E[.]/ } keys $is_switched->%*;
        die "the disk $volid is named $renamed here, because its name was taken\n"
            if $renamed && !$is_switched->{$name};
        die "the disk $volid has not failed over yet\n" if $site->volume($name) && !$site->is_writable($name);
    }
    return;
}

# Returns whether the stored configuration may be applied. Without that, only a guest that comes home can start.
sub _check_consent ($site, $guest, $vmid, @) {
    my $cluster = $site->{cluster};
    # At home, any peer may have written the stored configuration.
    my @peers       = split q{ }, $ENV{CAIRN_HOME_PEER} || $ENV{CAIRN_PEERS} // q{};
    my $has_consent = @peers && all { -e _mark('accepted', $cluster, $_) } @peers;
    if (!$has_consent && ($ENV{CAIRN_HOME_PEER} || !$guest)) {
        die "guest $vmid is not recovered without consent; run `cairn-pve accept $cluster PEER` for: @peers\n";
    }
    return $has_consent;
}

sub _take_over ($site, $guest, $vmid, $is_switched) {
    my $has_consent = _check_consent($site, $guest, $vmid);
    my $name        = $site->record_name($vmid);
    die "the volume $name, which holds the configuration, has not failed over\n" if !$is_switched->{$name};
    my $saved = Cairn::PVE::Record::load($site->{cluster}, $name);
    my @disks = $has_consent ? Cairn::PVE::Guest::disks_in($saved->{config}) : $guest->disks;
    _check_disks($site, $is_switched, @disks);
    $guest //= Cairn::PVE::Guest->create($site->choose_node($vmid, @disks), $vmid, $saved);
    $saved->{starts} ? _set_mark('starts', $vmid) : _clear_mark('starts', $vmid);
    if (!$has_consent && !$guest->matches($saved)) {
        die "guest $vmid returns with another configuration; take that with `cairn-pve accept $site->{cluster} PEER`, "
            . "or keep this site's by unlocking the guest\n";
    }
    $guest->take_over($has_consent ? $saved : undef);
    return $guest;
}

# The configuration is applied once, so that an administrator can correct it while the start is repeated.
sub _start ($site, $guest, $vmid, $is_switched) {
    if (!$guest || ($guest->stands_by && !$guest->is_running)) {
        $guest = _take_over($site, $guest, $vmid, $is_switched);
    }
    $guest->start if -e _mark('starts', $vmid);
    return _clear_mark('starts', $vmid);
}

1;
