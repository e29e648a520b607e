/* Preloaded into a node, makes the kernel report version LANDLOCK_ABI of Landlock, or none for 0. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <stdlib.h>
#include <sys/syscall.h>

enum { ASKS_FOR_VERSION = 1 };

long syscall(long number, long a, long b, long c, long d, long e, long f) {
    if (number == SYS_landlock_create_ruleset && (int)c == ASKS_FOR_VERSION) {
        long version = atol(getenv("LANDLOCK_ABI"));
        errno = ENOSYS;
        return version ? version : -1;
    }
    long (*next)(long, ...) = dlsym(RTLD_NEXT, "syscall");
    return next(number, a, b, c, d, e, f);
}
