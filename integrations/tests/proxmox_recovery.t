#!/usr/bin/perl
# Guests follow their volumes between the two clusters of `cairn quickstart --clusters 2`, whose bridges run the hook.

use 5.036;

use File::Path qw(make_path);
use FindBin    qw($Bin);
use JSON::PP   qw(encode_json);
use Test::More;
use Time::HiRes qw(sleep);

use Cairn::PVE::Programs qw(cairn run);
use Cairn::PVE::Record;
use PVE::Tools qw(file_get_contents file_set_contents);
use Support    qw($plugin $scfg $scratch error_of io on_node);

my $HOME      = 'quickstart';
my $AWAY      = 'quickstart2';
my $VM        = 'nodes/here/qemu-server/100.conf';
my $CONFIG    = "#caf\xc3\xa9\nmemory: 512\nnet0: virtio,bridge=vmbr0\nscsi0: fast:vm-100-disk-0,size=1M\n";
my $SNAPSHOTS = "parent: monday\n\n[monday]\nmemory: 256\n";

sub set_up ($cluster, $etc) {
    my $dir   = "$scratch/$cluster";
    my $hooks = "$etc/clusters/$cluster/ha/hooks";
    make_path($hooks, "$hooks/../run", map { "$dir/$_" } qw(firewall nodes/here/qemu-server nodes/here/lxc));
    put($cluster, 'storage.json', encode_json([{ storage => 'fast', type => 'cairn', 'cairn-cluster' => $cluster }]));
    my $modules = join q{:}, @INC;
    my $start   = <<~"END";
        #!/bin/sh
        cd '$Bin/..'
        export CAIRN_PVE_DIR=$dir RUNTIME_DIRECTORY=$dir PATH='$Bin/../proxmox:$ENV{PATH}' PERL5LIB='$modules'
        END
    file_set_contents("$dir/cairn-pve",  qq{${start}exec cairn-pve "\$@"\n});
    file_set_contents("$hooks/failover", qq{${start}exec failover "\$@" 2>>$dir/errors\n});
    file_set_contents("$dir/check",      qq{${start}exec failover "\$@"\n});
    chmod oct 755, "$dir/cairn-pve", "$hooks/failover", "$dir/check";
    return $hooks;
}

sub put ($cluster, $file, $text) {
    return file_set_contents("$scratch/$cluster/$file", $text);
}

sub get ($cluster, $file) {
    return -e "$scratch/$cluster/$file" ? file_get_contents("$scratch/$cluster/$file") : undef;
}

sub cairn_pve ($cluster, @words) {
    return run("$scratch/$cluster/cairn-pve", @words);
}

sub eventually ($what, $holds) {
    my $deadline = time + 120;
    until ($holds->()) {
        BAIL_OUT(join "\n", "not so: $what", map { get($_, 'errors') // () } $HOME, $AWAY) if time > $deadline;
        sleep 0.2;
    }
    return pass($what);
}

sub shows ($cluster, $file, $pattern, $what) {
    return eventually($what, sub { (get($cluster, $file) // return 0) =~ $pattern });
}

sub runs ($cluster, $vmid, $what) {
    my $dir = "$scratch/$cluster";
    return eventually($what, sub { -e "$dir/running-$vmid" && !-e "$dir/priv/cairn/starts/$vmid" });
}

sub await_copies ($vmid, $count) {
    my $is_copy = sub ($entry) { $entry->{group} eq "pve-$vmid" && $entry->{state} =~ /\A(?:ok|in-sync)\z/ };
    return eventually("the peer has $count volumes",
        sub { $count == grep { $is_copy->($_) } cairn($HOME, qw(replication list))->@* });
}

sub move ($cluster, $verb, $vmid, @options) {
    return cairn($cluster, 'replication', $verb, "--vm=pve-$vmid", '--yes', @options);
}

on_node('a');
my %hooks = (
    $HOME => set_up($HOME, "$ENV{CAIRN_QUICKSTART_DIR}/etc"),
    $AWAY => set_up($AWAY, "$ENV{CAIRN_QUICKSTART_DIR}/$AWAY/etc"),
);

sub install_check ($cluster) {
    return run('cp', "$scratch/$cluster/check", "$hooks{$cluster}/failover-check");
}

sub refuses ($pattern, $what) {
    return like(error_of(sub { move($HOME, 'failover', 100) }), qr/nothing was stopped.*$pattern/, $what);
}

subtest 'a planned failover' => sub {
    my $disk = $plugin->alloc_image('fast', $scfg, 100, 'raw', undef, 1024);
    ok(io($disk, undef, 'write -P 1 0 64k'), 'the guest writes');
    $plugin->deactivate_volume('fast', $scfg, $disk);
    put($HOME, $VM,               $CONFIG =~ s/512/384/r);
    put($HOME, 'firewall/100.fw', "[RULES]\n");
    put($HOME, 'running-100',     q{});
    cairn_pve($HOME, 'save');
    like(error_of(sub { cairn($HOME, qw(volume show pve:vm-100-config)) }), qr/not exist/, 'it is not protected yet');
    cairn($HOME, qw(replication create --tag vm=pve-100 --every 1h --to), $AWAY);
    await_copies(100, 1);
    like(error_of(sub { move($HOME, 'failover', 100) }), qr/hook/, 'it does not leave without its configuration');
    cairn_pve($HOME, 'save') for 1 .. 2;
    await_copies(100, 2);
    put($HOME, $VM, $CONFIG . $SNAPSHOTS);

    like(error_of(sub { cairn_pve($AWAY, 'accept', $AWAY, $HOME) }), qr/ha accept/, 'Cairn must accept the peer');
    install_check($HOME);
    refuses(qr/ha accept/, 'the check needs that too');
    cairn($AWAY, qw(ha accept), $HOME);
    refuses(qr/lacks the hook/, 'and the hook at both sites');
    install_check($AWAY);
    refuses(qr/without consent/, 'it finds a missing consent');
    put($AWAY, $VM, "memory: 1\n");
    refuses(qr/VMID 100 is taken/, 'and a taken VMID');
    unlink "$scratch/$AWAY/$VM";
    is(get($HOME, 'stops'), undef, 'the guest has kept running');

    # A forced failover has no check either.
    unlink "$hooks{$HOME}/failover-check";
    my $hibernated = "${CONFIG}lock: suspended\nvmstate: fast:vm-100-state-suspend\n";
    put($HOME, $VM, $hibernated);
    like(error_of(sub { move($HOME, 'failover', 100) }), qr/hook/, 'a hibernated guest does not leave');
    shows($HOME, 'errors', qr/is hibernated/, 'the hook says why');
    is(get($HOME, $VM), $hibernated, 'and it keeps its memory');
    put($HOME, $VM, $CONFIG . $SNAPSHOTS);
    move($HOME, 'failover', 100);
    shows($HOME, $VM, qr/^lock:/m, 'the original is locked');
    is(get($HOME, 'stops'), "shutdown 100\n", 'after a clean shutdown');
    shows($AWAY, 'errors', qr/without consent/, 'the other site asks for consent');
    is(get($AWAY, $VM), undef, 'and defines nothing');

    my $other = "scsi0: local:vm-100-disk-0\nunused0: fast:vm-100-disk-0\n";
    put($AWAY, $VM, $other);
    cairn_pve($AWAY, 'accept', $AWAY, $HOME);
    shows($AWAY, 'errors', qr/VMID 100 is taken/, 'a taken VMID is refused');
    is_deeply([get($AWAY, $VM), get($AWAY, 'running-100')], [$other, undef], 'and its guest is left alone');
    unlink "$scratch/$AWAY/$VM";
    runs($AWAY, 100, 'the guest starts once the VMID is free');
    is(get($AWAY, $VM),               $CONFIG,     'with its last configuration, without snapshots');
    is(get($AWAY, 'firewall/100.fw'), "[RULES]\n", 'with its firewall');
    local $scfg->{'cairn-cluster'} = $AWAY;
    ok(io($disk, undef, 'read -P 1 0 64k'), 'and with its data');
    $plugin->deactivate_volume('fast', $scfg, $disk);
};

install_check($HOME);
subtest 'a failback without consent' => sub {
    put($AWAY, $VM, "${CONFIG}hookscript: local:snippets/other\n");
    move($HOME, 'failback', 100);
    shows($HOME, 'errors', qr/returns with another configuration/, 'the change is neither taken nor dropped');
    is(get($HOME, 'running-100'), undef, 'so the guest waits');
    put($HOME, $VM, get($HOME, $VM) =~ s/^lock:.*\n//mr);
    runs($HOME, 100, 'it starts when it is unlocked');
    is(get($HOME, $VM), $CONFIG . $SNAPSHOTS, 'as it has left');
    shows($AWAY, $VM, qr/^lock:/m, 'the copy is locked');
};

subtest 'a forced failover, and a failback with consent' => sub {
    put($HOME, $VM, $CONFIG =~ s/vmbr0/vmbr1/r . $SNAPSHOTS);
    cairn_pve($HOME, 'save');
    cairn($HOME, qw(replication sync pve:vm-100-config));
    move($AWAY, 'failover', 100, '--force');
    shows($AWAY, 'errors', qr/vmbr1/, 'a network is missing');
    cairn_pve($AWAY, 'save');
    put($AWAY, $VM, "${CONFIG}cores: 2\n");
    runs($AWAY, 100, 'the corrected guest starts');
    cairn($HOME, qw(ha accept), $AWAY);
    cairn_pve($HOME, 'accept', $HOME, $AWAY);
    move($HOME, 'failback', 100, '--prepare');
    shows($HOME, $VM, qr/^lock:/m, 'the original gives way');
    is(get($HOME, 'running-100'), undef, 'and has stopped');
    move($HOME, 'failback', 100);
    runs($HOME, 100, 'the guest returns');
    is(get($HOME, $VM), "${CONFIG}cores: 2\n$SNAPSHOTS", 'with the changes and its own snapshots');
};

subtest 'a stopped container on a mirror' => sub {
    my $disk = $plugin->alloc_image('fast', $scfg, 200, 'raw', undef, 1024);
    put($HOME, 'nodes/here/lxc/200.conf', "rootfs: fast:$disk\n");
    cairn($HOME, qw(replication create --mode sync --to), $AWAY, "pve:fast:$disk");
    cairn_pve($HOME, 'save');
    await_copies(200, 2);
    move($HOME, 'failover', 200);
    shows($AWAY, 'nodes/here/lxc/200.conf', qr/\Arootfs: fast:$disk\n\z/, 'it is defined');
    is(get($AWAY, 'priv/cairn/starts/200') // get($AWAY, 'running-200'), undef, 'and stays stopped');
    shows($HOME, 'nodes/here/lxc/200.conf', qr/^lock:/m, 'the original is locked');
    cairn_pve($HOME, 'revoke', $HOME, $AWAY);
    move($HOME, 'failback', 200);
    shows($HOME, 'nodes/here/lxc/200.conf', qr/\Arootfs: fast:$disk\n\z/, 'unchanged, it returns without consent');
};

subtest 'the stored format' => sub {
    my $slot = file_get_contents("$Bin/proxmox/configuration-v1");
    my $read = sub (@slots) { Cairn::PVE::Record::decode(pack '(a524288)*', @slots) };
    my $torn = $slot =~ s/512/513/r;
    is($read->($torn, $slot)->{config}, "memory: 512\n", 'a torn slot is passed over');
    like(error_of(sub { $read->($torn, $torn) }),     qr/damaged/,   'two are an error');
    like(error_of(sub { $read->($slot =~ s/\x01/\x02/r) }), qr/version 2/, 'and so is a later version');
};
done_testing();
