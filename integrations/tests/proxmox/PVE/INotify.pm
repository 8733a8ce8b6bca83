package PVE::INotify;

# Stands in for the module that knows the name of the node.

use 5.036;

sub nodename () {
    return 'here';
}

1;
