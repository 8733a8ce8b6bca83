package Cairn::PVE::Record;

# The volume that holds the configuration of a guest. Format: docs/formats/proxmox.md.

use 5.036;

use Digest::SHA qw(sha256);
use File::Temp  ();
use JSON::PP    qw(decode_json);
use POSIX       qw(WNOHANG _exit);
use Time::HiRes qw(sleep);

use Cairn::PVE::Programs qw(cairn run);
use PVE::Tools           qw(file_get_contents file_set_contents);

my $MAGIC        = 'CAIRNPVE';
my $FORMAT       = 1;
my $LAYOUT       = 'a8 V a32 V/a';
my $SLOT_BYTES   = 512 << 10;
my $POLL_SECONDS = 0.05;
my $POLLS_MAX    = 1200;

sub encode ($content) {
    my $json = JSON::PP->new->ascii->canonical->encode($content);
    my $slot = pack $LAYOUT, $MAGIC, $FORMAT, sha256($json), $json;
    die "the configuration is longer than $SLOT_BYTES bytes\n" if length $slot > $SLOT_BYTES;
    return $slot;
}

sub decode ($image) {
    for my $slot (unpack "(a$SLOT_BYTES)*", $image) {
        my ($magic, $format, $digest, $json) = unpack $LAYOUT, $slot;
        next if $magic ne $MAGIC;
        die "the stored configuration has version $format; upgrade cairn-pve\n" if $format != $FORMAT;
        return decode_json($json) if sha256($json) eq $digest;
    }
    die "the stored configuration is damaged\n";
}

sub load ($cluster, $volume) {
    my $size = cairn($cluster, qw(volume show --brief), $volume)->{size};
    die "the volume $volume holds no configuration\n" if $size != 2 * $SLOT_BYTES;
    my $scratch = File::Temp->newdir;
    cairn($cluster, qw(volume export), $volume, "$scratch/image");
    return decode(file_get_contents("$scratch/image", $size + 1));
}

sub create ($cluster, $volume, $content, @options) {
    my $scratch = File::Temp->newdir;
    file_set_contents("$scratch/image", pack("a$SLOT_BYTES", encode($content)) x 2);
    cairn($cluster, qw(volume import --format=raw), @options, "$scratch/image", $volume);
    return;
}

# The slots are written one after the other, so a recovery point has at least one of them whole.
sub update ($cluster, $volume, $content) {
    my $scratch = File::Temp->newdir;
    my $slot    = encode($content);
    file_set_contents("$scratch/slot", $slot);
    my @writes = map { ('-c', "write -s $scratch/slot $_ " . length $slot, '-c', 'flush') } 0, $SLOT_BYTES;
    my $server = fork // die "cannot fork: $!\n";
    if (!$server) {
        exec('cairn', "--cluster=$cluster", qw(nbd serve --no-tcp), "--unix=$scratch/socket", $volume) or _exit(1);
    }
    for (1 .. $POLLS_MAX) {
        last if -S "$scratch/socket";
        die "the volume $volume cannot be opened\n" if waitpid $server, WNOHANG;
        sleep $POLL_SECONDS;
    }
    my $is_done = eval { run(qw(qemu-io -f raw), @writes, "nbd+unix:///$volume?socket=$scratch/socket"); 1 };
    chomp(my $error = $@);
    kill 'TERM', $server;
    waitpid $server, 0;
    die "the volume $volume cannot be written: $error\n" if !$is_done;
    return;
}

1;
