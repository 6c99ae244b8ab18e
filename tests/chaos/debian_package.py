"""Tests the Debian package under systemd in a Debian container. Run it manually as root. It takes minutes.

    make package && python -m tests.chaos.debian_package PREVIOUS.deb

Requires Debian and the packages debootstrap and systemd-container. The container has no network. Inside it, this file
upgrades from the previous release's package, and then verifies the behavior in docs/get-started/install.md, before and
after a reboot.
"""

from __future__ import annotations

import os
import platform
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

TREE = Path(__file__).parents[2]
PACKAGES = "systemd-sysv,ca-certificates,tzdata,media-types,dbus,python3,procps,curl,man-db,bash-completion,bubblewrap,iproute2,nftables"
ENDED = "the trial ended with"
TRIAL_DIR = Path("/srv/trial")
SELF = TRIAL_DIR / "trial.py"
PREVIOUS = TRIAL_DIR / "previous" / "swarmbus.deb"
BOOTED = TRIAL_DIR / "booted"
UNIT = f"""\
[Unit]
After=multi-user.target
[Service]
ExecStart=/usr/bin/python3 {SELF}
StandardOutput=tty
StandardError=tty
Environment=HOME={TRIAL_DIR} SYSTEMD_PAGER=
[Install]
WantedBy=default.target
"""
STEP_TIMEOUT_S = 120
NOT_TRIED = 77
REBOOT = 133
"""The exit code with which a container requests a reboot."""

READY = "swarmctl node ls | grep Ready"
MAIN_PID = "$(systemctl show --property MainPID --value swarmbus)"
WAIT_FOR_SERVICE = "until swarmctl service ls | grep 2/2 && curl -fs 127.0.0.1:8080 >/dev/null; do sleep 0.2; done"
TASKS = "pgrep -fx 'python3 -m http.server [0-9]+'"
UNTOUCHED = f"{TASKS} | diff before -"
LIMITED = f"""\
grep memory /sys/fs/cgroup/cgroup.controllers || exit {NOT_TRIED}
for pid in $({TASKS}); do
    group=/sys/fs/cgroup$(cut -d: -f3 /proc/$pid/cgroup)
    grep -x 67108864 $group/memory.max && grep -x '50000 100000' $group/cpu.max || exit 1
done"""

PYTHON = "/opt/swarmbus/bin/python3"
CREATE = "swarmctl service create -q --driver process --name"
IMPORTER = """\
import http.server, os
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        __import__(self.path[1:])
        self.send_response(200)
        self.end_headers()
http.server.HTTPServer(("", int(os.environ["PORT"])), Handler).serve_forever()"""
IMPORTER_PID = "pgrep -f '^/opt/swarmbus/bin/python3 -c import http'"
TLS = f"""\
openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=trial -addext subjectAltName=IP:127.0.0.1 -keyout key -out crt
openssl s_server -accept 127.0.0.1:8443 -www -key key -cert crt >/dev/null & trap "kill $!" EXIT
until curl -ks https://127.0.0.1:8443 >/dev/null; do sleep 0.2; done
fetch() {{ {PYTHON} -c 'import urllib.request as r; r.urlopen("https://127.0.0.1:8443")'; }}
fetch 2>&1 | grep CERTIFICATE_VERIFY_FAILED && cp crt /usr/local/share/ca-certificates/trial.crt \\
    && update-ca-certificates && fetch"""

UPGRADE = {
    "the previous release runs": f"dpkg -i {PREVIOUS} && systemctl start swarmbus && {READY}"
    f" && {CREATE} importer --publish 8081:80 -- {PYTHON} -c '{IMPORTER}'"
    f" && until curl -f 127.0.0.1:8081/os; do sleep 0.2; done && {IMPORTER_PID} > importer",
    "its task imports modules after the upgrade": f"dpkg -i {TRIAL_DIR}/*.deb"
    " && curl -f 127.0.0.1:8081/sqlite3 && curl -f 127.0.0.1:8081/swarmbus.client.client",
    "its node replaces its processes and starts tasks": "for name in supervisor.fork_server gateway.plane agent gateway;"
    ' do kill -KILL $(pgrep -f "^/opt/swarmbus.* -m swarmbus.$name( |$)") || exit 1; done'
    f" && {CREATE} later --publish 8082:80 -- python3 -m http.server '{{{{.Task.Port}}}}'"
    " && until curl -fs 127.0.0.1:8082 >/dev/null; do sleep 0.2; done && ! journalctl -u swarmbus | grep Traceback",
    "the task survives a restart and another upgrade": f"systemctl restart swarmbus && {READY}"
    f" && dpkg -i {TRIAL_DIR}/*.deb && curl -f 127.0.0.1:8081/bcrypt && {IMPORTER_PID} | diff importer -",
    "an upgrade deletes a Python that nothing uses": "supervisor down --tasks"
    f" && while pgrep -f ^/opt/swarmbus; do sleep 0.2; done && dpkg -i {TRIAL_DIR}/*.deb"
    " && [ $(ls /opt/swarmbus/lib | wc -l) = 1 ]",
    "the upgraded package leaves nothing behind": "dpkg --purge swarmbus && ! ls -R /opt/swarmbus && rm -r /var/lib/swarmbus",
}
BEFORE = {
    **UPGRADE,
    "it installs without a network": f"apt-get install -qqy --no-install-recommends {TRIAL_DIR}/*.deb",
    "its Python trusts exactly the system's CAs": TLS,
    "manual pages and completion are there": "man -w swarmctl supervisor && cd /usr/share"
    " && ls bash-completion/completions/swarmctl zsh/vendor-completions/_swarmctl fish/*/swarmctl.fish",
    "no node runs before you ask for it": "! systemctl is-active swarmbus",
    "the unit makes a node": f"systemctl enable --now swarmbus && {READY}",
    "the doctor finds no problem": "supervisor doctor",
    "the node knows time zones": f"{CREATE} nightly --mode replicated-job --schedule '30 2 * * *'"
    " --schedule-time-zone Europe/Berlin -- true",
    "a service runs": "swarmctl service create -q --name web --replicas 2 --publish 8080:80 --limit-memory 64m"
    f" --limit-cpu 0.5 --driver process -- python3 -m http.server '{{{{.Task.Port}}}}' && {WAIT_FOR_SERVICE} && {TASKS} > before",
    "the kernel holds its limits": LIMITED,
    "its tasks survive a restart of the node": f"systemctl restart swarmbus && {READY} && {WAIT_FOR_SERVICE} && {UNTOUCHED}",
    "they survive a node that was killed": f"old={MAIN_PID} && systemctl kill --kill-who=main -s KILL swarmbus"
    f" && until [ {MAIN_PID} != $old ] && systemctl is-active swarmbus; do sleep 0.2; done"
    f" && {READY} && {WAIT_FOR_SERVICE} && {UNTOUCHED}",
    "they survive an upgrade": f"apt-get install -qqy --reinstall {TRIAL_DIR}/*.deb && systemctl restart swarmbus"
    f" && {READY} && {WAIT_FOR_SERVICE} && {UNTOUCHED}",
    "a locked manager starts, says what it waits for, and takes its key": "swarmctl cluster update --autolock"
    " && key=$(swarmctl cluster unlock-key -q) && systemctl restart swarmbus"
    f" && systemctl status swarmbus | grep 'Status:.*unlock' && supervisor unlock <<< $key && {WAIT_FOR_SERVICE} && {UNTOUCHED}"
    " && swarmctl cluster update --autolock=false",
    "they survive a stop": f"systemctl stop swarmbus && systemctl daemon-reload && {UNTOUCHED}",
    "they keep their limits": LIMITED,
}
AFTER = {
    "node and service are there again after a reboot": f"{READY} && {WAIT_FOR_SERVICE}",
    "removing the package ends both": f"apt-get remove -qqy swarmbus && ! {TASKS} && ! pgrep -af ^/opt/swarmbus",
    "purging it leaves the state directory and nothing else": "apt-get purge -qqy swarmbus && ls /var/lib/swarmbus"
    " && ! find /etc /usr -name '*swarmbus*' | grep . && ! ls /opt/swarmbus",
    "no unit has failed": "! systemctl --failed --plain --no-legend | grep .",
}


def print_line(text: str) -> None:
    """Print a line and flush it."""
    sys.stdout.write(f"{text}\n")
    sys.stdout.flush()


def run_in_container() -> None:
    """Run as a service in the container: run one half of the checks on each boot, and then power off."""
    is_first = not BOOTED.exists()
    BOOTED.touch()
    for check, command in (BEFORE if is_first else AFTER).items():
        arguments = ["timeout", str(STEP_TIMEOUT_S), "bash", "-c", command]
        done = subprocess.run(
            arguments, cwd=TRIAL_DIR, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False
        )
        print_line(f"{ {0: 'passed', NOT_TRIED: 'skipped'}.get(done.returncode, 'FAILED') }: {check}")
        if done.returncode not in {0, NOT_TRIED}:
            log = subprocess.run(["journalctl", "-qn50", "-u", "swarmbus"], capture_output=True, text=True, check=False)
            print_line(f"{command}\n{done.stdout}\n{log.stdout}\n{ENDED} {done.returncode}")
            break
    else:
        if is_first:
            subprocess.run(["systemctl", "reboot"], check=True)
            return
        print_line(f"{ENDED} 0")
    subprocess.run(["systemctl", "poweroff"], check=True)


def fill(root: Path, package: Path, previous: Path) -> None:
    """Install this host's Debian release in ``root``, with the packages and this file."""
    release = platform.freedesktop_os_release()["VERSION_CODENAME"]
    subprocess.run(["debootstrap", "--variant=minbase", f"--include={PACKAGES}", release, root], check=True)
    trial_dir = root / TRIAL_DIR.relative_to("/")
    (trial_dir / PREVIOUS.parent.name).mkdir(parents=True)
    shutil.copy(previous, root / PREVIOUS.relative_to("/"))
    shutil.copy(package, trial_dir)
    shutil.copy(__file__, trial_dir / SELF.name)
    (root / "etc/dpkg/dpkg.cfg.d/trial").write_text("force-unsafe-io\n")
    (root / "etc/systemd/system/trial.service").write_text(UNIT)
    subprocess.run(["systemctl", f"--root={root}", "enable", "trial.service"], check=True)
    subprocess.run(
        ["systemctl", f"--root={root}", "mask", "console-getty.service"], check=True
    )  # it would take over the terminal


def main() -> int:
    """Test the most recently built package, and return the exit code."""
    built = sorted((TREE / "dist").glob("*.deb"))
    if not built:
        print_line("there is no package: run `make package` first")
        return 1
    if len(sys.argv) != 2 or not Path(sys.argv[1]).is_file():
        print_line("pass the path of the previous release's package")
        return 1
    with tempfile.TemporaryDirectory(prefix="swb-package-") as name:
        root = Path(name, "root")
        fill(root, built[-1], Path(sys.argv[1]))
        machine = ["systemd-nspawn", "--quiet", "--boot", "--private-network", f"--directory={root}"]
        if not Path("/run/systemd/system").exists():
            machine += ["--register=no", "--keep-unit"]
        environment = {**os.environ, "SYSTEMD_NSPAWN_UNIFIED_HIERARCHY": "1"}
        result, code = 1, REBOOT
        while code == REBOOT:
            with subprocess.Popen(
                machine, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True, env=environment
            ) as process:
                for line in process.stdout or ():
                    print_line(line.rstrip())
                    if line.startswith(ENDED):
                        result = int(line.split()[-1])
            code = process.returncode
        return result


if __name__ == "__main__":
    if Path(__file__) == SELF:
        run_in_container()
    else:
        sys.exit(main())
