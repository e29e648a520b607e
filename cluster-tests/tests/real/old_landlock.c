/* Preloaded into a node, makes the kernel report version LANDLOCK_ABI of Landlock, or none for 0. With OLD_SECCOMP set,
 * the kernel also lacks the flags of seccomp that came after Linux 5.13. With IN_CONTAINER set, it refuses what
 * Docker's default filter refuses. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <linux/ioctl.h>
#include <linux/seccomp.h>
#include <stdlib.h>
#include <sys/syscall.h>

enum { ASKS_FOR_VERSION = 1, WAIT_KILLABLE_RECV = 1 << 5, ADDFD_FLAG_SEND = 1 << 1 };

long syscall(long number, long a, long b, long c, long d, long e, long f) {
    if (number == SYS_landlock_create_ruleset && (int)c == ASKS_FOR_VERSION) {
        long version = atol(getenv("LANDLOCK_ABI"));
        errno = ENOSYS;
        return version ? version : -1;
    }
    if (number == SYS_seccomp && (b & WAIT_KILLABLE_RECV) && getenv("OLD_SECCOMP")) {
        errno = EINVAL;
        return -1;
    }
    if ((number == SYS_pidfd_getfd || number == SYS_unshare) && getenv("IN_CONTAINER")) {
        errno = EPERM;
        return -1;
    }
    long (*next)(long, ...) = dlsym(RTLD_NEXT, "syscall");
    return next(number, a, b, c, d, e, f);
}

int ioctl(int descriptor, unsigned long request, struct seccomp_notif_addfd *argument) {
    if (request == SECCOMP_IOCTL_NOTIF_ADDFD && (argument->flags & ADDFD_FLAG_SEND) && getenv("OLD_SECCOMP")) {
        errno = EINVAL;
        return -1;
    }
    return (int)syscall(SYS_ioctl, descriptor, (long)request, (long)argument, 0, 0, 0);
}

int unshare(int flags) {
    return (int)syscall(SYS_unshare, flags, 0, 0, 0, 0, 0);
}
