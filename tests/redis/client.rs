//! A client that shows replies as text.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};

use ringway_resp::reply::{Reply, ReplyScanner};
use ringway_resp::write;

use crate::support::TIMEOUT;

pub(crate) struct RedisClient {
    pub(crate) socket: TcpStream,
    input: Vec<u8>,
}

impl RedisClient {
    pub(crate) fn connect(address: SocketAddr) -> Self {
        Self::over(TcpStream::connect(address).unwrap())
    }

    pub(crate) fn over(socket: TcpStream) -> Self {
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        socket.set_nodelay(true).unwrap();
        Self { socket, input: Vec::new() }
    }

    /// Sends commands in one write. `;` separates the commands, and words are quoted as in a shell.
    pub(crate) fn send(&mut self, commands: &str) {
        let commands = commands.split(';').map(|line| write::command(shlex::split(line).unwrap()));
        self.socket.write_all(&commands.collect::<Vec<_>>().concat()).unwrap();
    }

    /// The bytes of the next reply. `None` at the end of the connection.
    pub(crate) fn read_bytes(&mut self) -> Option<Vec<u8>> {
        let (mut scanner, mut chunk) = (ReplyScanner::default(), [0; 16 << 10]);
        loop {
            if let Some(length) = scanner.scan(&self.input).unwrap() {
                return Some(self.input.drain(..length).collect());
            }
            match self.socket.read(&mut chunk) {
                Ok(count @ 1..) => self.input.extend_from_slice(&chunk[..count]),
                Err(error) if error.kind() != std::io::ErrorKind::ConnectionReset => {
                    panic!("no reply: {error}")
                }
                _ => return None,
            }
        }
    }

    /// The next reply as text, such as `[OK 7 nil]` or `-ERR no`, or `closed`.
    pub(crate) fn read(&mut self) -> String {
        self.read_bytes().map_or_else(|| "closed".to_owned(), |reply| shown(Reply(&reply)))
    }

    /// Sends commands in one write, and returns their replies with `; ` between them.
    pub(crate) fn call(&mut self, commands: &str) -> String {
        self.send(commands);
        commands.split(';').map(|_| self.read()).collect::<Vec<_>>().join("; ")
    }

    /// Sends a command for each number, which stands in place of `#`. Returns the replies.
    pub(crate) fn call_each(&mut self, numbers: std::ops::Range<usize>, command: &str) -> Vec<String> {
        let commands: Vec<String> = numbers.map(|number| command.replace('#', &number.to_string())).collect();
        self.send(&commands.join(";"));
        commands.iter().map(|_| self.read()).collect()
    }

    /// Writes the keys `k0`, `k1` and so on, each with its number.
    pub(crate) fn fill(&mut self, count: usize) {
        assert_eq!(self.call_each(0..count, "SET k# #"), vec!["OK"; count]);
    }

    /// How many of the keys that [`Self::fill`] has written are found.
    pub(crate) fn found(&mut self, count: usize) -> usize {
        let values = self.call_each(0..count, "GET k#");
        values.iter().enumerate().filter(|(number, value)| number.to_string() == **value).count()
    }

    /// Loads or replaces a library whose one function has the same name, and returns `value`.
    pub(crate) fn load_function(&mut self, name: &str, value: usize) -> String {
        let code =
            format!("#!lua name={name}\nredis.register_function('{name}', function() return {value} end)");
        self.call(&format!("FUNCTION LOAD REPLACE \"{code}\""))
    }

    /// The value of a line of `INFO`.
    pub(crate) fn info(&mut self, name: &str) -> String {
        ringway_resp::reply::info_field(&self.call("INFO"), name).unwrap_or_default().to_owned()
    }
}

fn shown(reply: Reply<'_>) -> String {
    let items = || reply.items().map(shown).collect::<Vec<_>>().join(" ");
    match (reply.0, reply.text().map(String::from_utf8_lossy)) {
        (b"$-1\r\n" | b"*-1\r\n" | b"_\r\n", _) => "nil".to_owned(),
        ([b'-', ..], Some(text)) => format!("-{text}"),
        (_, Some(text)) => text.into_owned(),
        ([b'*' | b'~' | b'%', ..], _) => format!("[{}]", items()),
        ([b'>', ..], _) => format!("push[{}]", items()),
        (other, _) => String::from_utf8_lossy(&other[1..]).trim_end().to_owned(),
    }
}

/// Asserts that a text has a part.
#[track_caller]
pub(crate) fn assert_has(text: &str, part: &str) {
    assert!(text.contains(part), "expected `{part}` in:\n{text}");
}
