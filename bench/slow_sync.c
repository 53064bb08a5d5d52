/* Adds 2 ms to each sync of the programs that are started with LD_PRELOAD, like a disk behind a network. */
#define _GNU_SOURCE
#include <sys/syscall.h>
#include <unistd.h>

#define DELAY_MICROSECONDS 2000

int fsync(int fd) {
    usleep(DELAY_MICROSECONDS);
    return syscall(SYS_fsync, fd);
}

int fdatasync(int fd) {
    usleep(DELAY_MICROSECONDS);
    return syscall(SYS_fdatasync, fd);
}
