"""A host of the lab with a kernel of its own, and so with ublk, NBD devices and udev. QEMU emulates its processor."""

import os
import shlex
import shutil
import subprocess
from pathlib import Path

from lab import PACKAGES, SOURCES, VARIABLES, Host, call, wait

MORE_PACKAGES = "udev,kmod,lvm2,mdadm,fdisk,python3"
SHELL_PORT = 514
SHELL_SOCKET = f"[Socket]\nListenStream={SHELL_PORT}\nAccept=yes\n"
SHELL_SERVICE = "[Service]\nExecStart=-/bin/bash\nStandardInput=socket\nKillMode=process\n"
# The link goes down at shutdown, as on a real host.
NETWORK_SERVICE = """
[Unit]
Before=network-online.target
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=modprobe -a virtio_net 9pnet_virtio 9p
ExecStart=mount -t 9p -o ro,cache=mmap,trans=virtio,version=9p2000.L,msize=262144 share /media
ExecStart=ip address add %s/24 dev eth0
ExecStart=ip link set eth0 up
ExecStop=ip link set eth0 down
"""


def guest_files() -> Path:
    cache = Path(os.environ.get("XDG_CACHE_HOME", Path.home() / ".cache"))
    return Path(os.environ.get("CAIRN_GUEST_CACHE", cache / "cairn/guest"))


class EmulatedHost(Host):
    """It has the kernel of `tests/guest` and no data disks. Its commands go through the lab's switch, from node1."""

    def attempt(self, line: str, typed: str = "") -> tuple[int, str]:
        shell = shlex.join(["env", "-i", "-C", "/root", *VARIABLES, *self.lab.variables, "bash", "-c", line])
        script = f"printf %s {shlex.quote(typed)} | {shell} &>/run/said$$; echo $?; exec cat /run/said$$\n"
        relay = f"exec 3<>/dev/tcp/{self.first_address}/{SHELL_PORT} && cat >&3 && cat <&3"
        said = self.lab.host(1).attempt(relay, script)[1]
        code, _, output = said.partition("\n")
        return (int(code), output) if code.isdigit() else (255, said)

    def install(self, package: Path) -> None:
        shared = Path(shutil.copy(package, self.dir / "share"))
        self.run(f"dpkg --install /media/{shared.name}")
        shared.unlink()

    def create(self) -> None:
        call(SOURCES / "tests/guest", "--", "true")
        root = self.dir / "root"
        root.mkdir(parents=True)
        (self.dir / "share").mkdir()
        call("cp", "--sparse=always", self.lab.image(f"{PACKAGES},{MORE_PACKAGES}"), self.dir / "system.img")
        call("mount", "-o", "loop", self.dir / "system.img", root)
        try:
            call("debugfs", "-R", f'rdump /usr/lib/modules "{root}/usr/lib"', guest_files() / "root.img")
            (root / "init").symlink_to("lib/systemd/systemd")
            (root / "etc/hostname").write_text(f"{self.name}\n")
            units = root / "etc/systemd/system"
            (units / "lab-shell.socket").write_text(SHELL_SOCKET)
            (units / "lab-shell@.service").write_text(SHELL_SERVICE)
            (units / "lab-network.service").write_text(NETWORK_SERVICE % self.first_address)
            wanted = ["lab-shell.socket", "lab-network.service"]
            call("systemctl", "--quiet", "--root", root, "add-wants", "multi-user.target", *wanted)
        finally:
            call("umount", root)
        call("ip", "-n", self.lab.name, "tuntap", "add", self.name, "mode", "tap")

    def boot(self) -> None:
        if not self.dir.exists():
            self.create()
        call("ip", "-n", self.lab.name, "link", "set", self.name, "up", "master", "switch")
        # With random addresses, QEMU would translate a program again at each start.
        settings = "console=ttyS0 quiet norandmaps panic=-1 mitigations=off net.ifnames=0 systemd.mask=getty.target"
        words = ["nsenter", f"--net=/run/netns/{self.lab.name}", "qemu-system-x86_64"]
        words += "-nodefaults -display none -no-reboot -cpu max,la57=off -m 2048 -serial stdio".split()
        words += ["-kernel", f"{guest_files()}/kernel", "-initrd", f"{guest_files()}/initramfs", "-append", settings]
        words += ["-drive", "file=system.img,format=raw,if=virtio,cache=unsafe"]
        words += ["-nic", f"tap,ifname={self.name},script=no,downscript=no,model=virtio-net-pci"]
        words += ["-virtfs", "local,path=share,mount_tag=share,security_model=none,readonly=on"]
        if os.environ.get("CAIRN_LAB_ICOUNT"):
            # An instruction takes 1 ns by the host's clock, however slow the emulator is.
            words += ["-icount", "shift=0"]
        (self.cgroup / "payload").mkdir(parents=True)
        with open(self.dir / "console.log", "a") as log:
            qemu = subprocess.Popen(words, cwd=self.dir, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        (self.cgroup / "payload/cgroup.procs").write_text(str(qemu.pid))
        self.await_boot()

    def shut_down(self) -> None:
        self.attempt("systemctl poweroff")
        wait(f"{self.name} powers off; see {self.dir}/console.log", lambda: not self.is_running())
        self.release()
