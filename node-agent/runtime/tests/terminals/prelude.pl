# What the programs of the tests of terminals have in common.
use POSIX;
use constant { TIOCSCTTY => 0x540e, TIOCSWINSZ => 0x5414, TIOCNOTTY => 0x5422, TIOCGPTN => 0x80045430, TIOCSPTLCK => 0x40045431 };

$| = 1;
$SIG{HUP} = $SIG{TTOU} = 'IGNORE';
# A signal that a move sends by mistake stays pending, where the test sees it.
sigprocmask(SIG_BLOCK, POSIX::SigSet->new(28));

sub opened { sysopen(my $file, $_[0], O_RDWR | O_NOCTTY | $_[1]) or die "$_[0]: $!"; push @kept, $file; $file }
sub take { setsid; ioctl($_[0], TIOCSCTTY, 0) or die "take: $!" }
sub give_up { ioctl($_[0], TIOCNOTTY, 0) or die "give up: $!" }
sub foreground { setpgid(0, 0); tcsetpgrp(fileno $_[0], $$) or die "foreground: $!" }

# Makes a terminal with a size of its own. Returns master and slave.
sub terminal {
    my $master = opened('/dev/ptmx', $_[0]);
    ioctl($master, TIOCSPTLCK, my $unlocked = pack 'i', 0);
    ioctl($master, TIOCGPTN, my $number = pack 'i', 0);
    $number = unpack 'i', $number;
    ioctl($master, TIOCSWINSZ, my $size = pack 'S4', 30 + $number, 100, 0, 0);
    ($master, opened("/dev/pts/$number"))
}

# Forks a process that runs a block and then sleeps. Returns when the block has run.
sub child(&) {
    pipe my $done, my $running;
    if (my $pid = fork) { close $running; sysread $done, my $byte, 1; return $pid }
    $_[0]->();
    syswrite $running, '.';
    sleep while 1;
}

# Forks a process that runs a block and then ends.
sub briefly(&) { if (my $pid = fork) { waitpid $pid, 0 } else { $_[0]->(); _exit 0 } }
