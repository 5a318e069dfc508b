/* Makes the static program look up names in /etc/hosts and DNS only, whatever /etc/nsswitch.conf says.
 *
 * For any other source, such as `myhostname` or `resolve`, glibc would load a module of the machine. Such a module
 * needs the machine's glibc, and can crash a program that contains another version. */
#include <nss.h>

#if !__GLIBC_PREREQ(2, 34)
#error "build the release with glibc 2.34 or later: older versions load modules even for /etc/hosts and DNS"
#endif

__attribute__((constructor)) static void use_built_in_sources(void) {
    __nss_configure_lookup("hosts", "files dns");
}
