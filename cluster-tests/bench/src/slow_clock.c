// A library for LD_PRELOAD. After SIGUSR2, the process's clocks run SLOWDOWN times slower, and epoll and futex
// timeouts last that much longer. slow_clock.rs compiles this file.

#define _GNU_SOURCE
#include <dlfcn.h>
#include <limits.h>
#include <linux/futex.h>
#include <signal.h>
#include <stdarg.h>
#include <stdint.h>
#include <sys/epoll.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

#define SLOWDOWN 1000
#define NS_PER_SECOND 1000000000

// Each clock's time at the signal, or 0 before the signal.
static volatile int64_t slow_since_ns[CLOCK_BOOTTIME + 1];

static int64_t to_ns(const struct timespec *time) {
    return (int64_t)time->tv_sec * NS_PER_SECOND + time->tv_nsec;
}

static struct timespec from_ns(int64_t ns) {
    return (struct timespec){.tv_sec = ns / NS_PER_SECOND, .tv_nsec = ns % NS_PER_SECOND};
}

static void slow_down(int signal_number) {
    (void)signal_number;
    for (clockid_t clock = 0; clock <= CLOCK_BOOTTIME; clock++) {
        struct timespec now;
        if (syscall(SYS_clock_gettime, clock, &now) == 0) slow_since_ns[clock] = to_ns(&now);
    }
}

__attribute__((constructor)) static void install_handler(void) {
    signal(SIGUSR2, slow_down);
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    if (syscall(SYS_clock_gettime, clock, time) != 0) return -1;
    int64_t since = clock >= 0 && clock <= CLOCK_BOOTTIME ? slow_since_ns[clock] : 0;
    if (since != 0) *time = from_ns(since + (to_ns(time) - since) / SLOWDOWN);
    return 0;
}

int epoll_wait(int epoll, struct epoll_event *events, int events_max, int timeout_ms) {
    if (slow_since_ns[CLOCK_MONOTONIC] != 0 && timeout_ms > 0) {
        timeout_ms = timeout_ms < INT_MAX / SLOWDOWN ? timeout_ms * SLOWDOWN : INT_MAX;
    }
    return epoll_pwait(epoll, events, events_max, timeout_ms, NULL);
}

// Rust's threads wait on futexes with absolute deadlines. To the kernel, a slow clock's deadline would be in the past,
// and periodic threads would spin.
long syscall(long number, ...) {
    static long (*next)(long, ...);
    if (!next) next = dlsym(RTLD_NEXT, "syscall");

    long args[6];
    va_list list;
    va_start(list, number);
    for (int index = 0; index < 6; index++) args[index] = va_arg(list, long);
    va_end(list);

    int64_t since = slow_since_ns[CLOCK_MONOTONIC];
    struct timespec deadline;
    if (since != 0 && number == SYS_futex && (int)args[1] == FUTEX_WAIT_BITSET_PRIVATE && args[3] != 0) {
        int64_t slow_ns = to_ns((const struct timespec *)args[3]) - since;
        deadline = from_ns(since + (slow_ns > 0 ? slow_ns * SLOWDOWN : 0));
        args[3] = (long)&deadline;
    }
    return next(number, args[0], args[1], args[2], args[3], args[4], args[5]);
}
