//! The front ends: how each is set up, started, reached and stopped.

use super::disks::{Device, Disk, Lun, Namespace, Nbd};
use super::remote::{Call, Remote};
use super::sites::{Sites, run};
use super::volume::Volume;
use crate::by_hand::Node;
use crate::csi::{Daemon, blocks, lease};
use crate::vhost::Driver;
use cairn_tests::nbd::NbdClient;
use cairn_tests::process::{self, HANGS};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Command;

#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum Front {
    Nbd,
    SharedNbd,
    Iscsi,
    Nvme,
    Vhost,
    /// The volumes of a Kubernetes node, on sockets instead of devices.
    CsiSocket,
    Csi,
    NbdDevice,
    UblkDevice,
}

fn nqn(volume: &str) -> String {
    format!("nqn.2014-08.org.example:{volume}")
}

impl Front {
    pub const WITHOUT_KERNEL: [Self; 6] =
        [Self::Nbd, Self::SharedNbd, Self::Iscsi, Self::Nvme, Self::Vhost, Self::CsiSocket];
    pub const WITH_KERNEL: [Self; 3] = [Self::Csi, Self::NbdDevice, Self::UblkDevice];

    /// Its user counts on being the only writer.
    pub fn has_guest(self) -> bool {
        !matches!(self, Self::SharedNbd | Self::Iscsi | Self::Nvme)
    }

    pub fn configure(self, node: &Node, volume: &str) {
        if self == Self::Iscsi {
            run(node, &format!("iscsi create -n {volume} --no-chap"));
            run(node, &format!("iscsi lun-add -t {volume} -l 1 --volume {volume}"));
            run(node, &format!("iscsi start -t {volume}"));
        } else if self == Self::Nvme {
            run(node, &format!("nvme create {} --no-secret --start", nqn(volume)));
            run(node, &format!("nvme ns-add {} {volume}", nqn(volume)));
        }
    }
}

enum Processes {
    Stopped,
    One(Daemon),
    Pods(Box<blocks::Pods>),
    /// The global ids of the attached volumes, each of which has a server.
    Devices(Vec<String>),
    Remote(Remote),
}

/// A running front end, and a client of each of its volumes.
pub struct Server {
    pub front: Front,
    pub disks: Vec<Box<dyn Disk>>,
    names: Vec<String>,
    node: Node,
    address: SocketAddr,
    dir: PathBuf,
    processes: Processes,
}

impl Server {
    /// It has the cluster and the release of `like`.
    pub fn start(sites: &Sites, like: &Node, front: Front, names: Vec<String>) -> Self {
        // Each network namespace has its own reservations, but gateways are told apart by their ports.
        let is_new = |port: &u16| std::fs::create_dir(sites.root.join(port.to_string())).is_ok();
        let port = std::iter::repeat_with(cairn_testkit::reserve_port).find(is_new).expect("a port");
        let mut node = Node::new(&sites.root, "etc");
        node.cluster = like.cluster;
        node.program = like.program.clone();
        let address = (Ipv4Addr::LOCALHOST, port).into();
        let dir = sites.root.join(port.to_string());
        let mut server = Self { front, disks: Vec::new(), names, node, address, dir, processes: Processes::Stopped };
        if let Some(guest) = sites.guest.as_ref().filter(|_| Front::WITH_KERNEL.contains(&front)) {
            server.processes = Processes::Remote(Remote::start(guest, front, &server.names));
            server.connect();
            return server;
        }
        if matches!(front, Front::Csi | Front::CsiSocket) {
            blocks::publish(server.node.command(&[]), &server.dir, &server.names);
        }
        server.run();
        server
    }

    /// Another gateway for the same volumes.
    pub fn start_another(&self, sites: &Sites, like: &Node) -> Self {
        Self::start(sites, like, self.front, self.names.clone())
    }

    pub fn run(&mut self) {
        if let Processes::Remote(remote) = &self.processes {
            return remote.call(Call::Run);
        }
        let names = self.names.join(" ");
        let address = self.address;
        let serve = |line: String| {
            let mut command = self.node.command(&line.split(' ').collect::<Vec<_>>());
            Processes::One(Daemon::start(&mut command, self.dir.join(format!("{}.log", self.names[0]))))
        };
        self.processes = match self.front {
            Front::Nbd => serve(format!("nbd serve {names} --listen {address}")),
            Front::SharedNbd => serve(format!("nbd serve {names} --shared --listen {address}")),
            Front::Iscsi => serve(format!("iscsi serve --listen {address}")),
            Front::Nvme => serve(format!("nvme serve --listen {address}")),
            Front::Vhost => serve(format!("vhost serve {names} --unix-dir {}", self.dir.display())),
            Front::CsiSocket => Processes::One(lease::start_node(&self.node.command(&[]), &self.dir, &names)),
            Front::Csi => Processes::Pods(Box::new(blocks::Pods::start(&self.node, &self.dir, &self.names))),
            Front::NbdDevice | Front::UblkDevice => {
                Processes::Devices(self.names.iter().map(|name| self.attach(name)).collect())
            }
        };
        self.connect();
    }

    fn attach(&self, name: &str) -> String {
        let driver = if self.front == Front::NbdDevice { "nbd" } else { "ublk" };
        let attached = run(&self.node, &format!("volume attach {name} --driver {driver}"));
        attached["by_id"].as_str().and_then(|link| link.rsplit('/').next()).expect("a link").to_owned()
    }

    pub fn connect(&mut self) {
        self.disks.clear();
        for index in 0..self.names.len() {
            let disk = process::poll(&format!("{} is served", self.names[index]), HANGS, || {
                if let Processes::One(daemon) = &mut self.processes {
                    daemon.wait_until("the front end runs", || true);
                }
                self.try_connect(index)
            });
            self.disks.push(disk);
        }
    }

    fn try_connect(&self, index: usize) -> Option<Box<dyn Disk>> {
        let name = self.names[index].clone();
        let address = self.address;
        let socket = self.dir.join(format!("{name}.sock"));
        Some(match (self.front, &self.processes) {
            (Front::Nbd | Front::SharedNbd, _) => {
                Box::new(Nbd::new(move || NbdClient::connect(address.port(), &name))?)
            }
            (Front::CsiSocket, _) => Box::new(Nbd::new(move || NbdClient::connect_unix(&socket, "volume"))?),
            (Front::Iscsi, _) => {
                std::net::TcpStream::connect(address).ok()?;
                Box::new(Lun::new(address, run(&self.node, &format!("iscsi list -t {name}"))["iqn"].as_str()?))
            }
            (Front::Nvme, _) => Box::new(Namespace::connect(address, &nqn(&name))?),
            (Front::Vhost, _) => Box::new(Driver::try_connect(&socket, false).ok()?),
            (_, Processes::Remote(remote)) => Box::new((remote.clone(), index)),
            (_, Processes::Pods(pods)) => Box::new(Device::open(pods.device(index))),
            _ => Box::new(Device::open(&Path::new("/dev/cairn").join(name))),
        })
    }

    /// Each volume has its data, and takes more.
    #[track_caller]
    pub fn exercise(&mut self, volumes: &mut [Volume]) {
        for (volume, disk) in volumes.iter_mut().zip(&mut self.disks) {
            volume.check(&mut **disk);
            volume.write(&mut **disk, &[1, volume.last_block()]);
            disk.flush().expect(&volume.name);
        }
    }

    pub fn signal(&self, signal: libc::c_int) {
        match &self.processes {
            Processes::Remote(remote) => remote.call(Call::Signal(signal)),
            Processes::Stopped => unreachable!("the front end runs"),
            Processes::One(daemon) => process::signal(daemon.child.id(), signal),
            Processes::Pods(pods) => process::signal(pods.device_service(), signal),
            Processes::Devices(ids) => {
                let pattern = format!("volume serve-device ({})$", ids.join("|"));
                let pids = process::run(Command::new("pgrep").args(["-f", &pattern]), HANGS).must_succeed("pgrep");
                assert_eq!(pids.lines().count(), ids.len(), "each device has a server");
                pids.lines().for_each(|pid| process::signal(pid.parse().expect("a process id"), signal));
            }
        }
    }

    pub fn kill_and_restart(&mut self) {
        if let Processes::Remote(remote) = &self.processes {
            return remote.call(Call::KillAndRestart);
        }
        self.signal(libc::SIGKILL);
        match &mut self.processes {
            // Their supervisors restart them, and the devices stay open.
            Processes::Devices(_) => {}
            Processes::Pods(pods) => pods.recover(&self.node, &self.dir),
            _ => {
                self.processes = Processes::Stopped;
                self.run();
            }
        }
    }

    /// Does what the guide asks for after a volume has grown.
    pub fn expand(&mut self, index: usize, size: u64) {
        if let Processes::Remote(remote) = &self.processes {
            return remote.call(Call::Expand(index, size));
        }
        if let Processes::Pods(pods) = &self.processes {
            pods.expand(index, size);
        } else if self.front == Front::UblkDevice && !crate::virtual_machine::can_resize_ublk() {
            drop(self.disks.remove(index));
            run(&self.node, &format!("volume detach {}", self.names[index]));
            self.attach(&self.names[index]);
            self.disks.insert(index, self.try_connect(index).expect("a device"));
        }
    }

    /// Stops a front end that has lost volumes to another writer. An NBD or vhost server must end with an error exactly
    /// if it had unflushed writes then, which depends on whether it was idle before the pause.
    pub fn stop_after_loss(&mut self) {
        let (Front::Nbd | Front::Vhost, Processes::One(daemon)) = (self.front, &mut self.processes) else {
            return self.stop();
        };
        self.disks.clear();
        process::signal(daemon.child.id(), libc::SIGTERM);
        let code = daemon.wait();
        let log = daemon.log();
        assert_eq!(code, Some(log.contains("with unflushed writes lost their lease").into()), "{log}");
        self.processes = Processes::Stopped;
    }

    /// Says that the guest which has lost a volume is gone. Its process is this test, so no server can see that.
    pub fn release(&self, name: &str) {
        if matches!(self.front, Front::Nbd | Front::Vhost) {
            run(&self.node, &format!("volume detach {name} --host {}", cairn_client::cluster::host_name()));
        }
    }

    pub fn stop(&mut self) {
        if let Processes::Remote(remote) = &self.processes {
            return remote.call(Call::Stop);
        }
        self.disks.clear();
        match std::mem::replace(&mut self.processes, Processes::Stopped) {
            Processes::Stopped | Processes::Remote(_) => {}
            Processes::One(mut daemon) => {
                if self.front == Front::CsiSocket {
                    lease::stop_node(&self.dir);
                } else {
                    process::signal(daemon.child.id(), libc::SIGTERM);
                }
                assert_eq!(daemon.wait(), Some(0), "{:?}: {}", self.front, daemon.log());
            }
            Processes::Pods(pods) => pods.stop(),
            Processes::Devices(_) => {
                self.names.iter().for_each(|name| drop(run(&self.node, &format!("volume detach {name}"))))
            }
        }
    }
}
