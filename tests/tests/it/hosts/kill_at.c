// Preloaded into a command, this kills it at the point that KILL_AT numbers. Each flush is a point, and so is the
// beginning of each step of a plan, whose line starts with "[". So is each write of the metadata server to the file
// KILL_AT_LOG, because that is how a command flushes what it changes in the cluster.
#define _GNU_SOURCE
#include <signal.h>
#include <stdatomic.h>
#include <stdlib.h>
#include <sys/epoll.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

static atomic_int points_left;
static const char *log_path;
static atomic_llong log_seen_ns;

static long long log_written_ns(void) {
    struct stat found;
    return log_path && stat(log_path, &found) == 0 ? found.st_mtim.tv_sec * 1000000000LL + found.st_mtim.tv_nsec : 0;
}

__attribute__((constructor)) static void begin(void) {
    const char *number = getenv("KILL_AT");
    points_left = number ? atoi(number) : 0;
    log_path = getenv("KILL_AT_LOG");
    log_seen_ns = log_written_ns();
    // The servers that the command starts are left alone.
    unsetenv("LD_PRELOAD");
}

static void pass_point(void) {
    if (atomic_fetch_sub(&points_left, 1) == 1) {
        raise(SIGKILL);
    }
}

int fsync(int fd) {
    pass_point();
    return syscall(SYS_fsync, fd);
}

int fdatasync(int fd) {
    pass_point();
    return syscall(SYS_fdatasync, fd);
}

ssize_t write(int fd, const void *bytes, size_t size) {
    if (fd == STDERR_FILENO && size > 0 && *(const char *)bytes == '[') {
        pass_point();
    }
    return syscall(SYS_write, fd, bytes, size);
}

// The command waits here for each answer of the cluster.
int epoll_wait(int epoll, struct epoll_event *events, int count, int timeout) {
    int ready = syscall(SYS_epoll_pwait, epoll, events, count, timeout, NULL, 0);
    long long written_ns = ready > 0 ? log_written_ns() : 0;
    if (written_ns != 0 && atomic_exchange(&log_seen_ns, written_ns) != written_ns) {
        pass_point();
        // The times of a file advance in ticks of up to 10 ms, and the next write must have another.
        usleep(12000);
    }
    return ready;
}
