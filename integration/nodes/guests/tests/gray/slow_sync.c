/* A slow disk, for LD_PRELOAD. While the file named by SYNC_DELAY_FILE exists, configd's fsync and fdatasync wait for the number of
 * milliseconds in it. Removing the file releases them. Each delayed call appends a byte to SYNC_COUNT_FILE.
 * With SYNC_DELAY_ALL, this applies to every program. */

#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static long now_ms(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * 1000 + now.tv_nsec / 1000000;
}

static long delay_ms(void) {
    const char *path = getenv("SYNC_DELAY_FILE");
    FILE *file = path ? fopen(path, "re") : NULL;
    long delay = 0;
    if (!file)
        return 0;
    if (fscanf(file, "%ld", &delay) != 1)
        delay = 0;
    fclose(file);
    return delay;
}

static void count(void) {
    const char *path = getenv("SYNC_COUNT_FILE");
    int file = path ? open(path, O_WRONLY | O_APPEND | O_CREAT | O_CLOEXEC, 0600) : -1;
    if (file < 0)
        return;
    if (write(file, ".", 1) != 1)
        perror(path);
    close(file);
}

static void delay(void) {
    long start = now_ms();
    int is_affected = getenv("SYNC_DELAY_ALL") || strcmp(program_invocation_short_name, "configd") == 0;
    if (!is_affected || delay_ms() == 0)
        return;
    count();
    while (now_ms() - start < delay_ms())
        usleep(20000);
}

int fsync(int file) {
    delay();
    return syscall(SYS_fsync, file);
}

int fdatasync(int file) {
    delay();
    return syscall(SYS_fdatasync, file);
}
