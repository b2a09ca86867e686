TFD_TIMER_ABSTIME, TFD_TIMER_CANCEL_ON_SET = 1, 2

def arm(clock, interval_s):
    fd, deadline_ns = libc.timerfd_create(clock, 0), time.clock_gettime_ns(clock) + 9999 * 10**9
    times = struct.pack("4q", interval_s, 0, *divmod(deadline_ns, 10**9))
    assert libc.timerfd_settime(fd, TFD_TIMER_ABSTIME, times, None) == 0
    return clock, fd, interval_s, deadline_ns

def delay_ms(clock, fd, interval_s, deadline_ns):
    times = ctypes.create_string_buffer(32)
    assert libc.timerfd_gettime(fd, times) == 0
    interval, _, left_s, left_ns = struct.unpack("4q", times)
    assert interval == interval_s
    return (time.clock_gettime_ns(clock) + left_s * 10**9 + left_ns - deadline_ns) / 1e6

timers = [arm(clock, interval_s) for clock in (time.CLOCK_MONOTONIC, time.CLOCK_REALTIME, time.CLOCK_BOOTTIME) for interval_s in (0, 7)]

# This timer has a flag, but is relative.
relative, times = libc.timerfd_create(time.CLOCK_REALTIME, 0), ctypes.create_string_buffer(32)
assert libc.timerfd_settime(relative, TFD_TIMER_CANCEL_ON_SET, struct.pack("4q", 0, 0, 9999, 0), None) == 0
pause("migratable")

assert libc.timerfd_gettime(relative, times) == 0
assert 9000 < struct.unpack("4q", times)[2] < 9999, struct.unpack("4q", times)

delays = [min(delay_ms(*timer) for _ in range(20)) for timer in timers]
assert all(0 <= delay < 1000 for delay in delays), f"the deadlines have moved by {delays} ms"
