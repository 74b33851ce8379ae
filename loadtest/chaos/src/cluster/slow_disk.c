// Preloaded into a store node. Each flush takes one more millisecond for every byte of the file
// that SLOW_DISK_FILE names.

#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <unistd.h>

static int flush_late(const char *name, int file) {
    struct stat delay;
    if (stat(getenv("SLOW_DISK_FILE"), &delay) == 0 && delay.st_size > 0) {
        usleep(delay.st_size * 1000);
    }

    int (*flush)(int) = (int (*)(int))dlsym(RTLD_NEXT, name);
    return flush(file);
}

int fsync(int file) { return flush_late("fsync", file); }

int fdatasync(int file) { return flush_late("fdatasync", file); }
