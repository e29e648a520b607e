/* Repeats file operations under frequent signals, and prints each distinct result once.
 *
 * usage: file_operations HANDLER [KIND PATH]...
 *
 * HANDLER is `interrupting`, or `restarting` for SA_RESTART. KIND is `dir` for work inside a directory, `file` for work
 * on one file, `database` for a file with companions, or `memory` for the name of shared memory.
 */
#define _GNU_SOURCE
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <semaphore.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/time.h>
#include <sys/un.h>
#include <unistd.h>

enum { ROUNDS_MIN = 10, SIGNALS_MIN = 1000, DELAY_MAX_US = 300, RESULTS_MAX = 1000, PATH_LEN = 4096 };

static volatile sig_atomic_t signals;
static char *results[RESULTS_MAX];
static int result_count;

static void count_signal(int number) {
    (void)number;
    signals++;
}

/* Asks for one more signal, at a varying moment. A periodic timer could starve a call on a busy machine. */
static void schedule_signal(void) {
    static int scheduled;
    if (scheduled > signals) return;
    scheduled++;
    struct itimerval timer = {{0, 0}, {0, 1 + scheduled * 7 % DELAY_MAX_US}};
    setitimer(ITIMER_REAL, &timer, NULL);
}

/* Prints a new result, which is negative for an error. */
static long record(int line, long value) {
    char text[64];
    snprintf(text, sizeof text, "%d=%ld", line, value < 0 ? -errno : value);
    for (int index = 0; index < result_count; index++) {
        if (strcmp(results[index], text) == 0) return value;
    }
    if (result_count < RESULTS_MAX) results[result_count++] = strdup(text);
    printf("%s ", text);
    return value;
}
#define DO(call) (schedule_signal(), record(__LINE__, (long)(call)))

/* Describes and closes a new descriptor. */
static long inspect(int file) {
    struct stat status;
    if (file < 0 || fstat(file, &status) < 0) return -1;
    long flags = fcntl(file, F_GETFL) & (O_ACCMODE | O_APPEND | O_NONBLOCK);
    long summary = (flags << 24) | (fcntl(file, F_GETFD) << 20) | status.st_mode;
    close(file);
    return summary;
}

static long write_text(const char *path, int flags) {
    int file = open(path, O_WRONLY | flags, 0666);
    if (file < 0) return -1;
    long len = write(file, "text", 4);
    close(file);
    return len;
}

static long read_text(const char *path) {
    char text[64];
    int file = open(path, O_RDONLY | O_CLOEXEC);
    if (file < 0) return -1;
    long len = read(file, text, sizeof text);
    close(file);
    return len;
}

static long count_entries(const char *path) {
    DIR *dir = opendir(path);
    if (!dir) return -1;
    long count = 0;
    while (readdir(dir)) count++;
    closedir(dir);
    return count;
}

static long bind_socket(void) {
    struct sockaddr_un address = {AF_UNIX, "socket"};
    int listener = socket(AF_UNIX, SOCK_STREAM, 0);
    long bound = bind(listener, (struct sockaddr *)&address, sizeof address);
    close(listener);
    return bound;
}

static void use_dir(const char *path) {
    DO(chdir(path));
    DO(mkdir("a", 0777));
    DO(mkdir("a", 0777));
    DO(write_text("a/one", O_CREAT | O_EXCL));
    DO(write_text("a/one", O_CREAT | O_EXCL));
    DO(write_text("a/one", O_APPEND));
    DO(read_text("a/one"));
    DO(inspect(open("a/two", O_RDWR | O_CREAT | O_EXCL | O_CLOEXEC, 0640)));
    DO(inspect(open("a", O_RDWR | O_TMPFILE | O_CLOEXEC, 0600)));
    DO(count_entries("a"));
    DO(renameat2(AT_FDCWD, "a/one", AT_FDCWD, "a/two", RENAME_NOREPLACE));
    DO(renameat2(AT_FDCWD, "a/one", AT_FDCWD, "a/two", RENAME_EXCHANGE));
    DO(link("a/two", "hard"));
    DO(symlink("hard", "soft"));
    DO(read_text("soft"));
    DO(truncate("soft", 1));
    DO(rename("a/one", "moved"));
    DO(mkfifo("fifo", 0600));
    DO(bind_socket());
    DO(rmdir("a"));
    DO(unlink("a/two"));
    DO(unlink("a/two"));
    DO(unlink("hard") | unlink("soft") | unlink("moved") | unlink("fifo") | unlink("socket"));
    DO(rmdir("a"));
}

static void use_file(const char *path) {
    DO(write_text(path, O_CREAT | O_TRUNC));
    DO(TEMP_FAILURE_RETRY(chmod(path, 0600))); /* always intercepted, so a signal can interrupt it */
    DO(write_text(path, O_APPEND));
    DO(read_text(path));
    DO(inspect(open(path, O_RDWR | O_APPEND)));
    DO(truncate(path, 1));
}

static void use_database(const char *path) {
    char journal[PATH_LEN], next[PATH_LEN];
    snprintf(journal, sizeof journal, "%s-journal", path);
    snprintf(next, sizeof next, "%s.tmp", path);
    use_file(path);
    DO(inspect(open(journal, O_RDWR | O_CREAT | O_EXCL | O_CLOEXEC, 0666)));
    DO(inspect(open(journal, O_RDWR | O_CREAT | O_EXCL | O_CLOEXEC, 0666)));
    DO(link(journal, next));
    DO(write_text(next, O_APPEND));
    DO(renameat2(AT_FDCWD, next, AT_FDCWD, path, RENAME_NOREPLACE));
    DO(rename(next, path));
    DO(read_text(path));
    DO(unlink(journal));
    DO(mkdir(next, 0777));
    DO(rmdir(next));
}

static long use_semaphore(const char *name, int flags) {
    sem_t *semaphore = sem_open(name, flags, 0600, 1);
    return semaphore == SEM_FAILED ? -1 : sem_close(semaphore);
}

static long use_nameless_file(void) {
    FILE *file = tmpfile();
    return file ? fclose(file) : -1;
}

static void use_memory(const char *name) {
    char path[PATH_LEN];
    snprintf(path, sizeof path, "/dev/shm/%s", name);
    DO(inspect(shm_open(name, O_RDWR | O_CREAT | O_EXCL, 0640)));
    DO(inspect(shm_open(name, O_RDWR | O_CREAT | O_EXCL, 0640)));
    DO(inspect(shm_open(name, O_RDONLY, 0)));
    DO(write_text(path, O_APPEND));
    DO(read_text(path));
    DO(shm_unlink(name));
    DO(inspect(shm_open(name, O_RDWR, 0)));
    DO(use_semaphore(name, O_CREAT | O_EXCL));
    DO(use_semaphore(name, 0));
    DO(sem_unlink(name));
    DO(use_nameless_file());
}

int main(int count, char **arguments) {
    struct sigaction action = {.sa_handler = count_signal};
    action.sa_flags = strcmp(arguments[1], "restarting") == 0 ? SA_RESTART : 0;
    if (sigaction(SIGALRM, &action, NULL) < 0) return 1;
    umask(027);

    for (int round = 0; round < ROUNDS_MIN || signals < SIGNALS_MIN; round++) {
        for (int index = 2; index + 1 < count; index += 2) {
            const char *kind = arguments[index], *path = arguments[index + 1];
            if (strcmp(kind, "dir") == 0) use_dir(path);
            if (strcmp(kind, "file") == 0) use_file(path);
            if (strcmp(kind, "database") == 0) use_database(path);
            if (strcmp(kind, "memory") == 0) use_memory(path);
        }
    }
    return 0;
}
