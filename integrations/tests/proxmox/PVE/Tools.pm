package PVE::Tools;

# Stands in for the few functions of Proxmox VE's module that the plug-in calls.

use 5.036;

use Exporter   qw(import);
use Fcntl      qw(LOCK_EX);
use IPC::Open3 qw(open3);

our @EXPORT_OK = qw(file_get_contents file_set_contents lock_file run_command);

sub run_command ($command, %options) {
    open my $errors, '+>', undef or die "$!\n";    ## no critic (RequireBriefOpen)
    my $pid = open3(my $input, my $output, '>&' . fileno $errors, $command->@*);
    close $input or die "$!\n";
    $options{outfunc}->(s/\n//r) for <$output>;
    waitpid $pid, 0;
    seek $errors, 0, 0;
    $options{errfunc}->(s/\n//r) for <$errors>;
    die "command '@$command' failed: status $?\n" if $?;
    return 0;
}

sub file_get_contents ($path, @) {
    open my $file, '<', $path or die "$path: $!\n";
    my $text = do { local $/ = undef; <$file> };
    close $file or die "$!\n";
    return $text;
}

sub file_set_contents ($path, $text) {
    open my $file, '>', $path or die "$path: $!\n";
    print {$file} $text;
    close $file or die "$!\n";
    return;
}

# As the original does, it leaves an error in $@.
sub lock_file ($path, $timeout, $work) {
    open my $file, '>>', $path or die "$path: $!\n";    ## no critic (RequireBriefOpen)
    flock $file, LOCK_EX or die "$!\n";
    my $result = eval { $work->() };
    return $result;
}

1;
