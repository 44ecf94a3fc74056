/*
 * Lets months pass in an hour: loaded with LD_PRELOAD by all processes of the soak run (chaos/soak). The calendar and the
 * monotonic clock leap forward together, so that caches and timers age as much as dates do.
 *
 * PPSW_TIME_LEAPS is the path of a file with a `struct leaps`. It is mapped, so whoever writes it moves the time of all
 * running programs.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <linux/futex.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

#define BILLION 1000000000L

/* Declares `real`, the function of the C library. */
#define REAL(name) \
    static __typeof__(name) *real; \
    if (!real) \
        real = dlsym(RTLD_NEXT, #name)

struct leaps {
    /* The length of each leap. It must exceed the real duration of the run: see statx. */
    int64_t seconds;
    int64_t count;
    /* The real Unix time of each leap, in nanoseconds. */
    int64_t at[];
};

static const struct leaps none;
static volatile const struct leaps *leaps = &none;

__attribute__((constructor)) static void begin(void)
{
    const char *path = getenv("PPSW_TIME_LEAPS");
    int file = path ? open(path, O_RDONLY | O_CLOEXEC) : -1;
    off_t size = lseek(file, 0, SEEK_END);
    void *mapped = mmap(NULL, size, PROT_READ, MAP_SHARED, file, 0);
    if (mapped == MAP_FAILED)
        _exit(97);
    close(file);
    leaps = mapped;
}

static int64_t offset(void)
{
    return leaps->seconds * leaps->count;
}

int clock_gettime(clockid_t clock, struct timespec *time)
{
    REAL(clock_gettime);
    int result = real(clock, time);
    if (result == 0 && (clock == CLOCK_MONOTONIC || clock == CLOCK_REALTIME))
        time->tv_sec += offset();
    return result;
}

/* The kernel stamps files with the real time. A stamp in the real future was set by a program, and is shifted already. */
int statx(int dir, const char *restrict path, int flags, unsigned mask, struct statx *restrict about)
{
    REAL(statx);
    int result = real(dir, path, flags, mask, about);
    if (result == 0 && about->stx_mtime.tv_sec <= time(NULL) + 1) {
        int64_t written = about->stx_mtime.tv_sec * BILLION + about->stx_mtime.tv_nsec;
        for (int64_t leap = 0; leap < leaps->count && leaps->at[leap] <= written; leap++)
            about->stx_mtime.tv_sec += leaps->seconds;
    }
    return result;
}

/* Rust's threads wait on futexes until a deadline. The wait is cut into seconds, so that it notices a leap. */
long syscall(long number, ...)
{
    REAL(syscall);
    long arguments[6];
    va_list list;
    va_start(list, number);
    for (int i = 0; i < 6; i++)
        arguments[i] = va_arg(list, long);
    va_end(list);
    const struct timespec *deadline = (const struct timespec *)arguments[3];
    if (number != SYS_futex || (arguments[1] & FUTEX_CMD_MASK) != FUTEX_WAIT_BITSET || !deadline)
        return real(number, arguments[0], arguments[1], arguments[2], arguments[3], arguments[4], arguments[5]);
    for (;;) {
        int64_t before = offset();
        struct timespec until;
        clock_gettime(arguments[1] & FUTEX_CLOCK_REALTIME ? CLOCK_REALTIME : CLOCK_MONOTONIC, &until);
        int is_last = deadline->tv_sec <= ++until.tv_sec;
        if (is_last)
            until = *deadline;
        until.tv_sec = until.tv_sec > offset() ? until.tv_sec - offset() : 0;
        long result = real(number, arguments[0], arguments[1], arguments[2], &until, arguments[4], arguments[5]);
        if (result == 0 || errno != ETIMEDOUT || (is_last && before == offset()))
            return result;
    }
}
