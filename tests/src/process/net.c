/* Makes a process call from its own address of loopback, which is in TEST_CALLER. A relay knows the caller by that address. */
#define _DEFAULT_SOURCE
#include <arpa/inet.h>
#include <netinet/in.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

int connect(int socket, const struct sockaddr *to, socklen_t length) {
    const char *address = getenv("TEST_CALLER");
    if (address && to->sa_family == AF_INET) {
        struct sockaddr_in own = {.sin_family = AF_INET, .sin_addr.s_addr = inet_addr(address)};
        if (bind(socket, (struct sockaddr *)&own, sizeof own) != 0) {
            return -1;
        }
    }
    return (int)syscall(SYS_connect, socket, to, length);
}
