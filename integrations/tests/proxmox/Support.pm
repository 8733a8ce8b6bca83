package Support;

# What the tests of the Proxmox VE plug-in share. They need the environment of a quickstart cluster.

use 5.036;

use Exporter       qw(import);
use File::Basename qw(basename);
use File::Temp     qw(tempdir);
use FindBin        qw($Bin);
use JSON::PP       qw(decode_json);

use PVE::Storage;
use PVE::Storage::Custom::CairnPlugin;

our @EXPORT_OK = qw($MIB $limited $plugin $scfg $scratch cairn error_of io on_node units);

## no critic (ProhibitPackageVars)

our $MIB     = 1 << 20;
our $plugin  = 'PVE::Storage::Custom::CairnPlugin';
our $scratch = tempdir('pve-XXXX', DIR => '/tmp', CLEANUP => 1);
our $scfg    = { type => 'cairn', 'cairn-cluster' => $ENV{CAIRN_CLUSTER} };
$ENV{PATH} = "$Bin/proxmox:$ENV{PATH}";    ## no critic (RequireLocalizedPunctuationVars)

# With this variable, each node joins as a client of the project `pve`. Only `cairn` keeps full access.
our $limited = $ENV{CAIRN_TEST_LIMITED};
my $admin_dir = $ENV{CAIRN_CONFIG_DIR};
cairn(qw(project create pve --quota 128M --own-settings)) if $limited;

sub _join () {
    my $token = do {
        local $ENV{CAIRN_CONFIG_DIR} = $admin_dir;
        _output(qw(node invite --role client --manage pve));
    };
    return _output(qw(node join), $token =~ /(\S+)/);
}

# Makes the following calls those of a node, which has sockets and units of its own.
sub on_node ($node) {
    my $is_new = mkdir "$scratch/$node";
    ## no critic (RequireLocalizedPunctuationVars)
    if ($limited) {
        $ENV{CAIRN_CONFIG_DIR} = "$scratch/$node/etc";
        _join() if $is_new;
    }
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

sub _output (@words) {
    open my $output, '-|', 'cairn', @words or die "$!\n";
    my $text = do { local $/ = undef; <$output> };
    close $output or die "cairn @words failed\n";
    return $text;
}

sub cairn (@words) {
    local %ENV = (%ENV, $limited ? (CAIRN_CONFIG_DIR => $admin_dir) : ());
    my $text = _output('--output=json', @words);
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

1;
