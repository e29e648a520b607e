/* Preloaded into a node, delays each sync by a millisecond for each byte of the file SYNC_DELAY_FILE.
   Removing the file also releases the syncs that are waiting. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <unistd.h>

enum { STEP_MS = 50 };

static int call_late(const char *function, int descriptor) {
    const char *path = getenv("SYNC_DELAY_FILE");
    struct stat file;
    for (off_t waited_ms = 0; path && stat(path, &file) == 0 && waited_ms < file.st_size; waited_ms += STEP_MS) {
        usleep(STEP_MS * 1000);
    }
    int (*next)(int) = dlsym(RTLD_NEXT, function);
    return next(descriptor);
}

int fsync(int descriptor) { return call_late("fsync", descriptor); }

int fdatasync(int descriptor) { return call_late("fdatasync", descriptor); }
