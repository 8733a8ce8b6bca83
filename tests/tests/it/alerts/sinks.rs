//! An SMTP server and an HTTP server on loopback that keep what they are sent.

use cairn_tests::process::{HANGS, poll};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex};

type Received = Arc<Mutex<Vec<String>>>;

pub struct Sink {
    pub port: u16,
    received: Received,
}

impl Sink {
    fn start(serve: impl Fn(&TcpStream, &Received) -> io::Result<()> + Send + 'static) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("listen");
        let sink = Self { port: listener.local_addr().expect("an address").port(), received: Received::default() };
        let received = Arc::clone(&sink.received);
        let accept = move || listener.incoming().flatten().for_each(|stream| drop(serve(&stream, &received)));
        std::thread::Builder::new().spawn(accept).expect("start a thread");
        sink
    }

    /// Keeps each mail with its headers, after a line `Rcpt: ` for each recipient. It refuses the recipient `left`, and
    /// defers `grey` the first time.
    pub fn smtp() -> Self {
        let has_deferred = std::cell::Cell::new(false);
        Self::start(move |mut stream, received| {
            let mut lines = BufReader::new(stream).lines();
            let mut envelope = String::new();
            stream.write_all(b"220 sink\r\n")?;
            while let Some(line) = lines.next() {
                let line = line?;
                if let Some(to) = line.strip_prefix("RCPT TO:") {
                    if to.starts_with("<left@") || (to.starts_with("<grey@") && !has_deferred.replace(true)) {
                        stream.write_all(if to.starts_with("<left@") { b"550 gone\r\n" } else { b"451 wait\r\n" })?;
                        continue;
                    }
                    envelope += &format!("Rcpt: {to}\n");
                }
                if line == "DATA" {
                    stream.write_all(b"354 go on\r\n")?;
                    let mail: Vec<_> = lines.by_ref().map_while(Result::ok).take_while(|line| line != ".").collect();
                    // Undoes the folding of headers and the soft line breaks of quoted-printable.
                    let mail = mail.join("\n").replace("=\n", "").replace("\n ", " ");
                    received.lock().expect("not poisoned").push(format!("{envelope}{mail}"));
                }
                stream.write_all(b"250 ok\r\n")?;
            }
            Ok(())
        })
    }

    /// Keeps each request with its headers, and answers with `statuses` and then with 200. 429 asks for a
    /// pause of 4 seconds.
    pub fn http(statuses: &'static [u16]) -> Self {
        Self::start(move |mut stream, received| {
            let mut reader = BufReader::new(stream);
            let mut request = String::new();
            while reader.read_line(&mut request)? > 2 {}
            let length = header(&request, "content-length").map_or(0, |text| text.parse().expect("a number"));
            reader.take(length).read_to_string(&mut request)?;
            let mut received = received.lock().expect("not poisoned");
            let status = statuses.get(received.len()).unwrap_or(&200);
            received.push(request);
            let extra = if *status == 429 { "Retry-After: 4" } else { "Location: /moved" };
            write!(stream, "HTTP/1.1 {status} X\r\n{extra}\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")
        })
    }

    pub fn url(&self) -> String {
        format!("http://127.0.0.1:{}/hook/SECRET", self.port)
    }

    /// The messages that contain `text`.
    pub fn containing(&self, text: &str) -> Vec<String> {
        self.received.lock().expect("not poisoned").iter().filter(|message| message.contains(text)).cloned().collect()
    }

    /// The same, once there are at least `count`.
    pub fn wait_for(&self, count: usize, text: &str) -> Vec<String> {
        let what = format!("{count} messages about {text} arrive");
        poll(&what, HANGS, || Some(self.containing(text)).filter(|messages| messages.len() >= count))
    }
}

pub fn header<'a>(message: &'a str, name: &str) -> Option<&'a str> {
    message
        .lines()
        .filter_map(|line| line.split_once(": "))
        .find(|(key, _)| key.eq_ignore_ascii_case(name))
        .map(|it| it.1)
}

pub fn body(request: &str) -> serde_json::Value {
    serde_json::from_str(request.split_once("\r\n\r\n").expect("a body").1).expect("the body is JSON")
}
