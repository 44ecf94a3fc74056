/*
 * A disk that hangs: loaded with LD_PRELOAD, it lets no sync return while the file PPSW_STALL_WHILE exists.
 * Unlike a delay of tests/shim/disk.c, the wait ends as soon as the disk is repaired.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdlib.h>
#include <unistd.h>

static int stall(const char *name, int fd)
{
    const char *path = getenv("PPSW_STALL_WHILE");
    while (path && access(path, F_OK) == 0) usleep(100000);
    int (*next)(int) = dlsym(RTLD_NEXT, name);
    return next(fd);
}

int fsync(int fd)
{
    return stall("fsync", fd);
}

int fdatasync(int fd)
{
    return stall("fdatasync", fd);
}
