// Preloaded into a command, this kills it at the point that KILL_AT numbers. Each flush is a point, and so is the
// beginning of each step of a plan, whose line starts with "[".
#define _GNU_SOURCE
#include <signal.h>
#include <stdatomic.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

static atomic_int points_left;

__attribute__((constructor)) static void begin(void) {
    const char *number = getenv("KILL_AT");
    points_left = number ? atoi(number) : 0;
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
