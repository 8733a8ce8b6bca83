//! A front end in a virtual machine, driven from outside. Emulation is slow, so nothing else of its row runs there.

use super::disks::{BLOCK, Disk};
use super::fronts::Server;
use super::{Front, Sites};
use cairn_tests::process::{HANGS, poll};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::io::{self, BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::rc::Rc;

/// The methods of [`Server`], and those of the [`Disk`] with an index.
#[derive(Serialize, Deserialize)]
pub enum Call {
    Run,
    Signal(i32),
    KillAndRestart,
    Expand(usize, u64),
    Stop,
    Read(usize, u64),
    Write(usize, u64, Vec<u8>),
    Flush(usize),
    Size(usize),
}

fn send(mut stream: &TcpStream, message: &impl Serialize) {
    stream.write_all((serde_json::to_string(message).expect("JSON") + "\n").as_bytes()).expect("send");
}

/// Only one message is under way at a time, so the buffer takes nothing of the next.
fn receive<T: DeserializeOwned>(stream: &TcpStream) -> Option<T> {
    serde_json::from_str(&BufReader::new(stream).lines().next()?.ok()?).ok()
}

#[derive(Clone)]
pub struct Remote(Rc<TcpStream>);

impl Remote {
    /// The listener must be non-blocking.
    pub fn start(listener: &TcpListener, front: Front, names: &[String]) -> Self {
        let (stream, _) = poll("the guest connects", HANGS, || listener.accept().ok());
        send(&stream, &(front, names));
        receive::<()>(&stream).expect("the front end starts in the guest");
        Self(Rc::new(stream))
    }

    pub fn call<T: DeserializeOwned>(&self, call: Call) -> T {
        send(&self.0, &call);
        receive(&self.0).expect("the guest answers")
    }

    fn io<T: DeserializeOwned>(&self, call: Call) -> io::Result<T> {
        self.call::<Result<T, String>>(call).map_err(io::Error::other)
    }
}

impl Disk for (Remote, usize) {
    fn read(&mut self, offset: u64) -> io::Result<Vec<u8>> {
        self.0.io(Call::Read(self.1, offset))
    }

    fn write(&mut self, offset: u64, data: &[u8; BLOCK]) -> io::Result<()> {
        self.0.io(Call::Write(self.1, offset, data.to_vec()))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.io(Call::Flush(self.1))
    }

    fn size(&mut self) -> u64 {
        self.0.call(Call::Size(self.1))
    }
}

fn outcome(result: io::Result<impl Serialize>) -> Value {
    json!(result.map_err(|error| error.to_string()))
}

fn answer(server: &mut Server, call: Call) -> Value {
    match call {
        Call::Run => server.run(),
        Call::Signal(signal) => server.signal(signal),
        Call::KillAndRestart => server.kill_and_restart(),
        Call::Expand(index, size) => server.expand(index, size),
        Call::Stop => server.stop(),
        Call::Read(index, offset) => return outcome(server.disks[index].read(offset)),
        Call::Write(index, offset, data) => {
            return outcome(server.disks[index].write(offset, data.first_chunk().expect("a block")));
        }
        Call::Flush(index) => return outcome(server.disks[index].flush()),
        Call::Size(index) => return server.disks[index].size().into(),
    }
    Value::Null
}

/// Runs a front end for each connection that the test accepts, until it closes its listener.
pub fn serve(sites: &Sites, address: &str) {
    std::thread::scope(|scope| {
        while let Ok(stream) = TcpStream::connect(address) {
            let Some((front, names)) = receive::<(Front, Vec<String>)>(&stream) else { break };
            scope.spawn(move || {
                let mut server = Server::start(sites, &sites.home, front, names);
                send(&stream, &());
                while let Some(call) = receive(&stream) {
                    send(&stream, &answer(&mut server, call));
                }
            });
        }
    });
}
