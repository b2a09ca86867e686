# Terminals whose masters are in the container, as with tmux and sshd.

# A shell with all kinds of children.
my ($master, $slave) = terminal(O_NONBLOCK);
child {
    close $master;
    setsid;
    child {};    # older than the terminal
    take $slave;
    system 'stty -echo intr ^G </dev/tty';
    child { child {}; give_up $slave; child {} };
    briefly { child {} };    # an orphan
    fork or _exit 0;         # a zombie
    child { foreground $slave; opened '/dev/tty'; child {} };
    child {
        child {};            # stays in the first session
        take((terminal)[1]);
        child { opened '/dev/tty', O_NONBLOCK };
    };
};

# A terminal that has been hung up, and one without a session.
close((terminal)[0]);
terminal;

# A high number behind a gap, with the master in a child of the leader.
child {
    my @gap = map { terminal } 1 .. 40;
    my ($master, $slave) = terminal;
    close $_ for @gap;
    take $slave;
    child {};
    close $master;
};

# Masters whose descriptors aren't in the order of their numbers. Nobody keeps the slaves open.
my $early = opened '/dev/null';
for (1, 2) {
    my (undef, $slave) = terminal;
    child { take $slave; briefly { foreground $slave }; close $slave; child {} };
    close $_ for $slave, $early;
}
