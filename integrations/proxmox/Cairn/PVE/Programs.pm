package Cairn::PVE::Programs;

# Runs the programs that the recovery of guests needs.

use 5.036;

use Exporter qw(import);
use JSON::PP qw(decode_json);

use PVE::Tools qw(run_command);

our @EXPORT_OK = qw(cairn pve_get run);

my $COMMAND_SECONDS = 300;

# Returns the output. A failure dies with what the program said.
sub run (@command) {
    my @output;
    my @errors;
    my %options = (outfunc => sub ($line) { push @output, $line }, errfunc => sub ($line) { push @errors, $line });
    return join "\n", @output if eval { run_command(\@command, timeout => $COMMAND_SECONDS, %options); 1 };
    my $reason = @errors ? "@errors" : "$@" =~ s/\s+\z//r;
    die "$reason\n";
}

sub cairn ($cluster, @words) {
    my $output = run('cairn', "--cluster=$cluster", '--output=json', @words);
    return $output && decode_json($output);
}

sub pve_get ($path) {
    return decode_json(run('pvesh', 'get', $path, '--output-format=json'));
}

1;
