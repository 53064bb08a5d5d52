/* Blocks each sync of a program that is started with LD_PRELOAD, while the file named by HANG_FILE exists. */
#define _GNU_SOURCE
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

static void hang(void) {
    while (access(getenv("HANG_FILE"), F_OK) == 0) {
        usleep(20000);
    }
}

int fsync(int fd) {
    hang();
    return syscall(SYS_fsync, fd);
}

int fdatasync(int fd) {
    hang();
    return syscall(SYS_fdatasync, fd);
}
