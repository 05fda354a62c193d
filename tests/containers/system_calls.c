/* Prints how the seccomp filter of this process answers each system call: "ABI NUMBER ARGUMENT ERRNO", 0 if allowed.
 *
 * The kernel runs none of these calls. A second filter hands each marked call to a child, which answers it. An error
 * of the first filter takes precedence over that.
 */
#include <errno.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <signal.h>
#include <stddef.h>
#include <stdio.h>
#include <sys/ioctl.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <unistd.h>

#define MARK 0x51445144L

static void native(const char *abi, long number, long argument) {
    long result = syscall(number, argument, 0L, 0L, 0L, MARK, 0L);
    printf("%s %ld %ld %d\n", abi, number, argument, result < 0 ? errno : 0);
}

static void other_abis(long number) {
#ifdef __x86_64__
    int result;
    __asm__ volatile("int $0x80" : "=a"(result) : "a"(number), "b"(0), "c"(0), "d"(0), "S"(0), "D"(MARK)
                     : "memory", "r8", "r9", "r10", "r11");
    printf("x86 %ld 0 %d\n", number, -result);
    native("x32", number | 0x40000000, 0);
#endif
}

int main(void) {
    struct sock_filter steps[] = {
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, args[4])),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, MARK, 0, 1),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_USER_NOTIF),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
    };
    struct sock_fprog program = {4, steps};
    prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0);
    int listener = syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER, SECCOMP_FILTER_FLAG_NEW_LISTENER, &program);
    int child = listener < 0 ? -1 : fork();
    if (child < 0) {
        perror("cannot intercept calls");
        return 1;
    }
    while (child == 0) {
        struct seccomp_notif call = {0};
        if (syscall(SYS_ioctl, listener, SECCOMP_IOCTL_NOTIF_RECV, &call, 0L, 0L) < 0) return 1;
        struct seccomp_notif_resp answer = {.id = call.id};
        syscall(SYS_ioctl, listener, SECCOMP_IOCTL_NOTIF_SEND, &answer, 0L, 0L);
    }
    static char output[1 << 17]; /* an ordinary write could still have the mark in a register */
    setvbuf(stdout, output, _IOFBF, sizeof output);
    for (long number = 0; number < 560; number++) {
        if (number != 335 && number != 336) native("native", number, 0); /* the calls of uprobes pass all filters */
        other_abis(number);
    }
    for (long family = 1; family <= 45; family++) native("native", SYS_socket, family);
    for (int bit = 0; bit < 32; bit++) {
        native("native", SYS_clone, 1L << bit);
        native("native", SYS_personality, 1L << bit);
    }
    syscall(SYS_kill, child, SIGKILL, 0L, 0L, 0L);
    return 0;
}
