#!/usr/bin/env python3
"""A lab of Debian hosts on one machine: each has its own systemd, disks and address. See docs/testing.md.

A host is a container on an ext4 image, in a network namespace that reaches only the other hosts. Containers share the
machine's kernel and are no security boundary, but they cannot reboot it, set its clock or load modules.
"""

import argparse
import fcntl
import os
import shlex
import shutil
import signal
import stat
import struct
import subprocess
import sys
import tempfile
import time
import zlib
from collections.abc import Callable, Iterable
from pathlib import Path

SOURCES = Path(__file__).resolve().parents[2]
PACKAGES = "systemd,systemd-sysv,dbus,fuse3,e2fsprogs,iproute2,procps,curl,libiscsi-bin,nftables,iputils-ping"
VARIABLES = ["PATH=/usr/sbin:/usr/bin", "HOME=/root", "SHELL=/bin/bash", "LANG=C.UTF-8", "CAIRN_KEEP_AWAKE=0"]
DENIED = ["sys_boot", "sys_time", "sys_module", "sys_rawio", "mknod"]
# EXT4_IOC_SHUTDOWN with EXT4_GOING_FLAGS_NOLOGFLUSH: nothing that was not flushed reaches the disk any more.
SHUTDOWN, WITHOUT_FLUSH = 0x8004587D, 2


def call(*words: object) -> str:
    """Runs a program of this machine, and returns its output."""
    done = subprocess.run([str(word) for word in words], stdout=subprocess.PIPE, text=True, check=True)
    return done.stdout.strip()


def wait(what: str, is_done: Callable[[], object], seconds: int = 300) -> None:
    deadline = time.monotonic() + seconds
    while not is_done():
        if time.monotonic() > deadline:
            raise TimeoutError(f"within {seconds} s this did not happen: {what}")
        time.sleep(0.3)


def loop_devices(image: Path) -> list[str]:
    return call("losetup", "--noheadings", "--output=NAME", "--associated", image).split()


def shut_file_system(path: Path, devices: Iterable[str]) -> None:
    """Ends all I/O of the file system at a path, if it is on one of these devices."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        if os.fstat(descriptor).st_dev in [os.stat(device).st_rdev for device in devices]:
            fcntl.ioctl(descriptor, SHUTDOWN, struct.pack("I", WITHOUT_FLUSH))
    finally:
        os.close(descriptor)


class Lab:
    """The directory with the image and the hosts, and the switch between them."""

    def __init__(self) -> None:
        cache = Path(os.environ.get("XDG_CACHE_HOME", Path.home() / ".cache"))
        self.dir = Path(os.environ.get("CAIRN_LAB_DIR", cache / "cairn/lab")).resolve()
        self.name = f"cairn-lab-{zlib.crc32(bytes(self.dir)):08x}"
        self.cgroups = Path(call("findmnt", "--first-only", "--noheadings", "--types=cgroup2", "--output=TARGET"))
        self.dir.mkdir(parents=True, exist_ok=True)
        # For commands, and for the units that start after a boot has ended.
        self.variables: list[str] = []

    def image(self, packages: str = PACKAGES) -> Path:
        """The system disk that each host starts from. The first call takes some minutes."""
        image = self.dir / f"debian-{zlib.crc32(packages.encode()):08x}.img"
        if image.exists():
            return image
        indexes = ["apt-get", "indextargets", "--format", "$(REPO_URI)", "Label: Debian", "Identifier: Packages"]
        mirror = call(*indexes).split()[:1]
        with tempfile.TemporaryDirectory(dir=self.dir) as scratch:
            tree, fresh = Path(scratch, "tree"), Path(scratch, "image")
            options = ["--variant=minbase", f"--include={packages}", "bookworm", tree, *mirror]
            call("unshare", "--mount", "debootstrap", *options)
            shutil.rmtree(tree / "var/cache/apt/archives")
            (tree / "var/cache/apt/archives/partial").mkdir(parents=True)
            (tree / "var/lib/dbus/machine-id").unlink(missing_ok=True)
            for name in ["fstab", "resolv.conf"]:
                (tree / "etc" / name).write_text("")
            with open(tree / "etc/systemd/system.conf", "a") as settings:
                settings.write("DefaultEnvironment=CAIRN_ZERO_FILL=off CAIRN_KEEP_AWAKE=0\n")
            timers = ["apt-daily", "apt-daily-upgrade", "e2scrub_all", "fstrim"]
            call("systemctl", "--quiet", "--root", tree, "mask", "console-getty", *[f"{it}.timer" for it in timers])
            (tree / "slots").mkdir()
            # A metadata server wants 10 GB free. The file is sparse.
            call("mkfs.ext4", "-q", "-m0", "-Jsize=32", "-d", tree, fresh, "14G")
            fresh.rename(image)
        return image

    def package(self, binary: Path, revision: str | None = None) -> Path:
        """An uncompressed package of an executable, with the units and scripts of the checkout or of a commit."""
        package = self.dir / f"cairn-{revision or 'checkout'}.deb"
        with tempfile.TemporaryDirectory(dir=self.dir) as scratch:
            tree, sources = Path(scratch, "tree"), SOURCES / "packaging"
            if revision:
                call("git", "-C", SOURCES, "archive", f"--output={scratch}/old.tar", revision, "packaging")
                call("tar", "-C", scratch, "-xf", f"{scratch}/old.tar")
                sources = Path(scratch, "packaging")
            for name in ["DEBIAN", "etc/cairn", "var/lib/cairn", "usr/bin", "usr/sbin"]:
                (tree / name).mkdir(parents=True)
            call("strip", "-o", tree / "usr/bin/cairn", binary)
            (tree / "usr/sbin/mount.fuse.cairn").symlink_to("../bin/cairn")
            shutil.copytree(sources / "systemd", tree / "usr/lib/systemd/system")
            shutil.copytree(sources / "udev", tree / "usr/lib/udev/rules.d")
            shutil.copytree(sources / "lvm", tree / "usr/share/cairn")
            version, architecture = call(binary, "--version").split()[1], call("dpkg", "--print-architecture")
            control = (sources / "debian/control").read_text()
            (tree / "DEBIAN/control").write_text(f"{control}Version: {version}\nArchitecture: {architecture}\n")
            for name in ["postinst", "prerm", "postrm"]:
                call("install", "-m755", sources / "debian" / name, tree / "DEBIAN" / name)
            call("dpkg-deb", "--root-owner-group", "-Znone", "--build", tree, package)
        return package

    def host(self, number: int) -> "Host":
        return Host(self, number)

    def hosts(self) -> list["Host"]:
        return [self.host(int(path.name[4:])) for path in sorted(self.dir.glob("node[1-9]"))]

    def connect(self) -> None:
        if not Path("/run/netns", self.name).exists():
            call("ip", "netns", "add", self.name)
            call("ip", "-n", self.name, "link", "add", "switch", "up", "type", "bridge")

    def cut_power(self, hosts: list["Host"]) -> None:
        """All at the same moment: no host sees another one fail, and what was not flushed is lost."""
        running = [host for host in hosts if host.is_running()]
        # Cgroups are those of the machine, but the soak has its own directory of network namespaces.
        if running and not Path("/run/netns", self.name).exists():
            raise RuntimeError(f"the lab in {self.dir} was started elsewhere; end it there with `lab.py down`")
        for host in running:
            (host.cgroup / "payload/cgroup.freeze").write_text("1")
            call("ip", "-n", self.name, "link", "set", host.name, "down")
        for host in running:
            for image in [*host.dir.glob("*.disk"), host.dir / "system.img"]:
                host.shut_disk(image)
            (host.cgroup / "payload/cgroup.kill").write_text("1")
        for host in hosts:
            host.release()

    def down(self) -> None:
        """Removes all hosts. The image stays."""
        hosts = self.hosts()
        self.cut_power(hosts)
        for host in hosts:
            shutil.rmtree(host.dir)
        if Path("/run/netns", self.name).exists():
            call("ip", "netns", "delete", self.name)
        if (self.cgroups / self.name).exists():
            (self.cgroups / self.name).rmdir()


class Host:
    """nodeN, which starts with the address 10.0.0.1N."""

    def __init__(self, lab: Lab, number: int) -> None:
        self.lab, self.name, self.first_address = lab, f"node{number}", f"10.0.0.1{number}"
        self.dir, self.cgroup = lab.dir / self.name, lab.cgroups / lab.name / self.name
        self.namespace = f"{lab.name}-{self.name}"

    def is_running(self) -> bool:
        events = self.cgroup / "cgroup.events"
        return events.exists() and "populated 1" in events.read_text()

    def init(self) -> int:
        """The process id of its systemd."""
        return int((self.cgroup / "payload/init.scope/cgroup.procs").read_text().split()[0])

    def path(self, name: str) -> Path:
        """One of its files, while it runs."""
        return Path(f"/proc/{self.init()}/root{name}")

    def command(self, line: str) -> list[str]:
        limit = ["setpriv", "--bounding-set", ",".join(f"-{it}" for it in DENIED)]
        shell = ["env", "-i", "-C", "/root", *VARIABLES, *self.lab.variables, "bash", "-c", line]
        return ["nsenter", "--all", f"--target={self.init()}", *limit, *shell]

    def attempt(self, line: str, typed: str = "") -> tuple[int, str]:
        """Runs a line of the shell, and returns its exit code and both outputs."""
        with tempfile.TemporaryFile("w+") as output:
            done = subprocess.run(self.command(line), input=typed, text=True, stdout=output, stderr=output, timeout=900)
            output.seek(0)
            return done.returncode, output.read()

    def run(self, line: str, typed: str = "") -> str:
        code, said = self.attempt(line, typed)
        if code != 0:
            raise RuntimeError(f"on {self.name}, `{line}` ended with {code}:\n{said}")
        return said

    def run_confirmed(self, line: str) -> str:
        """Runs a line on a terminal that answers yes."""
        return self.run(f"script --quiet --return --command {shlex.quote(line)} /dev/null", "y\n")

    def interrupt(self, command: str, text: str) -> None:
        """Runs a command, and kills it when it prints this text."""
        found = f"grep -qF {shlex.quote(text)} $log"
        watch = f"until {found}; do kill -0 $! || exit; sleep 0.02; done"
        self.run(f"log=$(mktemp); {command} &>$log & {watch}; kill -9 $!")

    def boot(self) -> None:
        """Starts it, with a new system disk if it has none."""
        if self.is_running():
            return
        self.dir.mkdir(exist_ok=True)
        self.release()
        if not (self.dir / "system.img").exists():
            call("cp", "--sparse=always", self.lab.image(), self.dir / "system.img")
        self.lab.connect()
        call("ip", "netns", "add", self.namespace)
        port = [self.name, "up", "master", "switch", "type", "veth", "peer", "name", "eth0", "netns", self.namespace]
        call("ip", "-n", self.lab.name, "link", "add", *port)
        for link in ["lo", "eth0"]:
            call("ip", "-n", self.namespace, "link", "set", link, "up")
        address = self.dir / "address"
        self.set_address(address.read_text() if address.exists() else self.first_address)
        with open(self.dir / "console.log", "w") as log:
            words = ["setsid", "--fork", "unshare", "--mount", sys.executable, __file__, "contain", self.name[4:]]
            subprocess.run(words, stdin=subprocess.DEVNULL, stdout=log, stderr=log, check=True)
        self.await_boot()

    def await_boot(self) -> None:
        wait(f"{self.name} boots; see {self.dir}/console.log", self.has_booted)
        if self.lab.variables:
            self.run(f"systemctl set-environment {shlex.join(self.lab.variables)}")

    def has_booted(self) -> bool:
        try:
            return self.attempt("systemctl is-active basic.target dbus.socket")[1].split() == ["active"] * 2
        except (OSError, IndexError):
            return False

    def contain(self) -> None:
        """Becomes the container, in a mount namespace of its own."""
        for line in Path("/proc/self/mounts").read_text().splitlines():
            source, place, kind = line.split()[:3]
            # These copies would keep the mounts of other tests busy.
            if kind.split(".")[0] in ("fuse", "fuseblk") or source.startswith("/dev/loop"):
                subprocess.run(["umount", "--lazy", "--no-canonicalize", place], check=False)
        self.cgroup.mkdir(parents=True, exist_ok=True)
        (self.cgroup / "cgroup.procs").write_text(str(os.getpid()))
        if self.lab.cgroups != Path("/sys/fs/cgroup"):
            call("mount", "--bind", self.lab.cgroups, "/sys/fs/cgroup")
        root, network = self.dir / "root", self.dir / "network"
        root.mkdir(exist_ok=True)
        network.touch()
        call("mount", "--bind", f"/run/netns/{self.namespace}", network)
        call("mount", "-t", "tmpfs", "tmpfs", "/run")
        call("mount", "-o", "loop", self.dir / "system.img", root)
        if not (root / "slots/.installed").exists():
            (root / "etc/hostname").write_text(f"{self.name}\n")
            (root / "etc/machine-id").write_text(f"{os.urandom(16).hex()}\n")
            (root / "slots/.installed").touch()
            call("sync", "--file-system", root)
        os.mknod("/run/fuse", stat.S_IFCHR | 0o666, os.makedev(10, 229))
        devices = ["--bind=/run/fuse:/dev/fuse"]
        for slot in (root / "slots").glob("sd*"):
            slot.unlink()
        for image in self.dir.glob("*.disk"):
            self.make_node(image, root / "slots" / image.stem)
            devices.append(f"--bind={root}/slots/{image.stem}:/dev/{image.stem}")
        denied = ",".join(f"CAP_{it.upper()}" for it in DENIED)
        options = f"--boot --quiet --keep-unit --register=no --drop-capability={denied} --system-call-filter=@aio"
        options += " --console=read-only --link-journal=no --resolv-conf=off --timezone=off"
        # For floating addresses. With a network namespace that it did not make, nspawn drops this.
        options += " --capability=CAP_NET_ADMIN"
        places = [f"--machine={self.name}", f"--directory={root}", f"--network-namespace-path={network}"]
        os.environ["SYSTEMD_NSPAWN_UNIFIED_HIERARCHY"] = "1"
        os.execvp("systemd-nspawn", ["systemd-nspawn", *options.split(), *places, *devices])

    def release(self) -> None:
        """Waits until it has stopped, and frees what it had."""
        wait(f"{self.name} stops", lambda: not self.is_running())
        for path, _, _ in os.walk(self.cgroup, topdown=False):
            os.rmdir(path)
        if Path("/run/netns", self.namespace).exists():
            call("ip", "-n", self.namespace, "link", "delete", "eth0")
            call("ip", "netns", "delete", self.namespace)
        for image in [*self.dir.glob("*.disk"), *self.dir.glob("*.dead")]:
            for device in loop_devices(image):
                call("losetup", "--detach", device)
        images = [path for path in self.dir.iterdir() if path.suffix in (".img", ".disk", ".dead")]
        wait(f"the disks of {self.name} are free", lambda: not any(map(loop_devices, images)))
        for image in self.dir.glob("*.dead"):
            image.unlink()

    def shut_down(self) -> None:
        os.kill(self.init(), signal.SIGRTMIN + 4)
        self.release()

    def reinstall(self) -> None:
        """Loses the system disk, and boots a new one. The other disks stay."""
        self.lab.cut_power([self])
        (self.dir / "system.img").unlink()
        self.boot()

    def copy_from(self, original: "Host") -> None:
        """Becomes a clone of a stopped host, with copies of all its disks."""
        self.dir.mkdir()
        call("cp", "--sparse=always", original.dir / "system.img", *original.dir.glob("*.disk"), self.dir)

    def set_address(self, address: str) -> None:
        (self.dir / "address").write_text(address)
        call("ip", "-n", self.namespace, "-4", "address", "flush", "dev", "eth0")
        call("ip", "-n", self.namespace, "address", "add", f"{address}/24", "dev", "eth0")

    def put(self, name: str, text: str, mode: str = "644") -> None:
        self.run(f"mkdir -p {Path(name).parent} && cat >{name} && chmod {mode} {name}", text)

    def put_package(self, package: Path) -> None:
        shutil.copy(package, self.path("/root/cairn_lab.deb"))

    def install(self, package: Path) -> None:
        self.put_package(package)
        self.run("dpkg --install cairn_lab.deb && rm cairn_lab.deb && sync --file-system /")

    def make_node(self, image: Path, path: Path) -> None:
        device = (loop_devices(image) or [call("losetup", "--find", "--show", image)])[0]
        os.mknod(path, stat.S_IFBLK | 0o600, os.stat(device).st_rdev)

    def plug(self, name: str, size: str = "1G") -> None:
        """Attaches an empty disk as /dev/NAME."""
        image = self.dir / f"{name}.disk"
        image.touch(exist_ok=False)
        call("truncate", "--size", size, image)
        for directory in ["/dev", "/slots"]:
            self.make_node(image, self.path(f"{directory}/{name}"))

    def mount(self, name: str, place: str) -> None:
        """Mounts a disk through fstab, and formats an empty one. In a container, systemd ignores sources in /dev."""
        entry, quoted = shlex.quote(f"/slots/{name} {place} ext4 nofail"), shlex.quote(place)
        self.run(
            f"(blkid --probe /dev/{name} || mkfs.ext4 -q /dev/{name}) && mkdir -p {quoted} && "
            f"(grep -qxF {entry} /etc/fstab || echo {entry} >>/etc/fstab) && "
            f"sync --file-system / && systemctl daemon-reload && mount {quoted}"
        )

    def shut_disk(self, image: Path) -> None:
        devices = loop_devices(image)
        if not devices:
            return
        numbers = [os.stat(device).st_rdev for device in devices]
        for line in Path(f"/proc/{self.init()}/mountinfo").read_text().splitlines():
            fields = line.split()
            if os.makedev(*map(int, fields[2].split(":"))) in numbers and fields[3] == "/":
                return shut_file_system(self.path(fields[4]), devices)

    def pull(self, name: str) -> None:
        """Destroys a disk while the host runs."""
        image = self.dir / f"{name}.disk"
        self.shut_disk(image)
        os.truncate(image, 0)
        call("losetup", "--set-capacity", *loop_devices(image))
        image.rename(self.dir / f"{os.urandom(4).hex()}.dead")
        self.run(f"umount --lazy /slots/{name}; umount --lazy /dev/{name}; rm -f /dev/{name} /slots/{name}")

    def swap_names(self, first: str, second: str) -> None:
        """Lets two disks of a stopped host come up under each other's name."""
        one, other, aside = (self.dir / f"{name}.disk" for name in (first, second, "aside"))
        one.rename(aside)
        other.rename(one)
        aside.rename(other)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    commands = parser.add_subparsers(dest="command", required=True)
    up = commands.add_parser("up", help="boot node1 to nodeN with a package of this executable")
    up.add_argument("count", type=int, choices=range(1, 10))
    up.add_argument("binary", type=Path)
    commands.add_parser("down", help="remove all hosts")
    for name, words, text in [
        ("run", "+", "run a line of the shell"),
        ("plug", 1, "attach an empty disk, such as sdb"),
        ("mount", 2, "format a disk, and mount it on a directory"),
        ("pull", 1, "destroy a disk"),
        ("set-address", 1, "change its address"),
        ("boot", 0, "start it"),
        ("shut-down", 0, "stop it in order"),
        ("cut-power", 0, "stop it at once"),
        ("reinstall", 0, "replace its system disk"),
        ("contain", 0, "used by boot"),
    ]:
        command = commands.add_parser(name, help=text)
        command.add_argument("host", type=int, choices=range(1, 10))
        command.set_defaults(words=[])
        if words:
            command.add_argument("words", nargs=words)
    args, lab = parser.parse_args(), Lab()
    if args.command == "up":
        package = lab.package(args.binary.resolve())
        for host in map(lab.host, range(1, args.count + 1)):
            host.boot()
            host.install(package)
    elif args.command == "down":
        lab.down()
    elif args.command == "run":
        return subprocess.call(lab.host(args.host).command(" ".join(args.words)))
    elif args.command == "cut-power":
        lab.cut_power([lab.host(args.host)])
    else:
        getattr(lab.host(args.host), args.command.replace("-", "_"))(*args.words)
    return 0


if __name__ == "__main__":
    sys.exit(main())
