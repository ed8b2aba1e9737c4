/* Preloaded into a process: calls that touch certain files fail, as the file named by FAILING_DISK says at the moment.
   It holds lines of "CALL ERRNO PATH-PART", CALL being open, read, write or sync; empty or absent, nothing fails. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

static int fails(const char *call, const char *path) {
    const char *rules = getenv("FAILING_DISK");
    char text[4096], name[16], part[1024];
    int number, used, kept = errno, found = 0;
    if (rules == NULL || path == NULL || strcmp(path, rules) == 0) return 0;
    long file = syscall(SYS_openat, AT_FDCWD, rules, O_RDONLY | O_CLOEXEC, 0);
    if (file < 0) { errno = kept; return 0; }
    long size = syscall(SYS_read, file, text, sizeof text - 1);
    syscall(SYS_close, file);
    text[size > 0 ? size : 0] = 0;
    for (char *at = text; !found && sscanf(at, "%15s %d %1023s%n", name, &number, part, &used) == 3; at += used)
        if (strcmp(name, call) == 0 && strstr(path, part) != NULL) found = number;
    errno = found ? found : kept;
    return found;
}

static int fails_at(const char *call, int file) {
    char link[64], path[4096];
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    long size = readlink(link, path, sizeof path - 1);
    if (size < 0) return 0;
    path[size] = 0;
    return fails(call, path);
}

#define NEXT(name) ((__typeof__(&name))dlsym(RTLD_NEXT, #name))
#define MODE(flags) va_list rest; va_start(rest, flags); int mode = va_arg(rest, int); va_end(rest)

int open(const char *path, int flags, ...) { MODE(flags); return fails("open", path) ? -1 : NEXT(open)(path, flags, mode); }
int open64(const char *path, int flags, ...) { MODE(flags); return fails("open", path) ? -1 : NEXT(open64)(path, flags, mode); }
ssize_t read(int file, void *to, size_t size) { return fails_at("read", file) ? -1 : NEXT(read)(file, to, size); }
ssize_t pread(int file, void *to, size_t size, off_t at) { return fails_at("read", file) ? -1 : NEXT(pread)(file, to, size, at); }
ssize_t pread64(int file, void *to, size_t size, off64_t at) { return fails_at("read", file) ? -1 : NEXT(pread64)(file, to, size, at); }
ssize_t write(int file, const void *from, size_t size) { return fails_at("write", file) ? -1 : NEXT(write)(file, from, size); }
ssize_t pwrite(int file, const void *from, size_t size, off_t at) { return fails_at("write", file) ? -1 : NEXT(pwrite)(file, from, size, at); }
ssize_t pwrite64(int file, const void *from, size_t size, off64_t at) { return fails_at("write", file) ? -1 : NEXT(pwrite64)(file, from, size, at); }
int fsync(int file) { return fails_at("sync", file) ? -1 : NEXT(fsync)(file); }
int fdatasync(int file) { return fails_at("sync", file) ? -1 : NEXT(fdatasync)(file); }
