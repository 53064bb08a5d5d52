/* Lets the writes of a program that is started with LD_PRELOAD fail with ENOSPC. Those of its log and its vote
 * fail only if the path names them.
 *
 * While the file SHORTAGE_FILE exists, it has two numbers and a path: how many writes below that path still succeed, and
 * how many fail after them. Each failure adds a byte to the file FAILURES_FILE. With -1 failures, the writes block
 * until the file is removed. */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdarg.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

static int fails_at(const char *path) {
    static atomic_long writes;
    char text[PATH_MAX] = {0}, prefix[PATH_MAX];
    long successes, failures;
    if (path[0] != '/') return 0;
    int file = syscall(SYS_openat, AT_FDCWD, getenv("SHORTAGE_FILE"), O_RDONLY);
    if (file < 0) return 0;
    long length = read(file, text, sizeof text - 1);
    close(file);
    if (length <= 0 || sscanf(text, "%ld %ld %[^\n]", &successes, &failures, prefix) != 3) return 0;
    if (strncmp(path, prefix, strlen(prefix)) != 0) return 0;
    if ((strstr(path, "/log/") && !strstr(prefix, "/log/")) || (strstr(path, "/mark") && !strstr(prefix, "/mark"))) return 0;
    while (failures < 0 && access(getenv("SHORTAGE_FILE"), F_OK) == 0) usleep(10000);
    long number = writes++ - successes;
    if (number < 0 || number >= failures) return 0;
    file = syscall(SYS_openat, AT_FDCWD, getenv("FAILURES_FILE"), O_WRONLY | O_CREAT | O_APPEND, 0600);
    syscall(SYS_write, file, ".", 1);
    close(file);
    errno = ENOSPC;
    return 1;
}

static int fails(int fd) {
    char link[32], path[PATH_MAX] = {0};
    sprintf(link, "/proc/self/fd/%d", fd);
    return readlink(link, path, sizeof path - 1) > 0 && fails_at(path);
}

ssize_t write(int fd, const void *bytes, size_t size) {
    return fails(fd) ? -1 : syscall(SYS_write, fd, bytes, size);
}

ssize_t pwrite64(int fd, const void *bytes, size_t size, off64_t offset) {
    return fails(fd) ? -1 : syscall(SYS_pwrite64, fd, bytes, size, offset);
}

int fsync(int fd) { return fails(fd) ? -1 : syscall(SYS_fsync, fd); }

int fdatasync(int fd) { return fails(fd) ? -1 : syscall(SYS_fdatasync, fd); }

int mkdir(const char *path, mode_t mode) {
    return access(path, F_OK) != 0 && fails_at(path) ? -1 : syscall(SYS_mkdirat, AT_FDCWD, path, mode);
}

int open64(const char *path, int flags, ...) {
    va_list arguments;
    va_start(arguments, flags);
    mode_t mode = flags & O_CREAT ? va_arg(arguments, mode_t) : 0;
    va_end(arguments);
    if (flags & O_CREAT && access(path, F_OK) != 0 && fails_at(path)) return -1;
    return syscall(SYS_openat, AT_FDCWD, path, flags, mode);
}
