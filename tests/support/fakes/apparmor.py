"""Simulates Ubuntu's AppArmor in a private mount namespace. Nothing reaches the kernel."""

from __future__ import annotations

LOADED_PROFILES = "/sys/kernel/security/apparmor/profiles"
SIMULATE_UBUNTU = f"""
set -e
mount -t tmpfs -o mode=755 none /sys/kernel/security
mkdir -p /sys/kernel/security/apparmor /sys/kernel/security/etc/apparmor.d
test -d /etc/apparmor.d || mount -t overlay overlay -o lowerdir=/sys/kernel/security/etc:/etc /etc
mount -t tmpfs -o mode=755 none /etc/apparmor.d
mountpoint -q /usr/local/sbin || mount -t tmpfs -o mode=755 none /usr/local/sbin
printf '%s (enforce)\\n' bwrap unpriv_bwrap unprivileged_userns > {LOADED_PROFILES}
cat > /usr/local/sbin/apparmor_parser <<'END'
#!/bin/sh
name=$(grep ^profile | cut -d' ' -f2)
sed -i "/^$name /d" {LOADED_PROFILES}
test "$2" = --remove || echo "$name (enforce)" >> {LOADED_PROFILES}
END
cat > /usr/local/sbin/aa-exec <<'END'
#!/bin/sh
export PROFILE=$2
shift 3
exec "$@"
END
chmod 755 /usr/local/sbin/apparmor_parser /usr/local/sbin/aa-exec
"""
"""A shell script. A program that aa-exec starts finds the name of its profile in ``$PROFILE``."""
