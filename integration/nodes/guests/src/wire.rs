//! What passes over a network of a node, seen as anybody on it sees it. Needs root and Python.

use std::process::Stdio;

use playground::Node;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader},
    process::{Child, ChildStdout, Command},
};

/// Counts packets with each of the given byte strings, until its standard input ends.
const LISTEN: &str = r#"
import select, socket, sys
packets = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.ntohs(3))
packets.setsockopt(socket.SOL_SOCKET, 33, 256 << 20)
packets.bind((sys.argv[1], 0))
marks = [bytes.fromhex(mark) for mark in sys.argv[2:]]
seen = [0] * len(marks)
print("ready", flush=True)
while True:
    ready = select.select([packets, sys.stdin], [], [])[0]
    if packets in ready:
        packet = packets.recv(1 << 17)
        seen = [count + (mark in packet) for count, mark in zip(seen, marks)]
    elif sys.stdin in ready:
        break
print(*seen)
"#;

/// Somebody who listens.
pub struct Listener {
    process: Child,
    out: BufReader<ChildStdout>,
}

impl Listener {
    /// Listens on an interface of a node that has a network namespace of its own, for packets with these bytes.
    pub async fn start(node: &Node, interface: &str, marks: &[&[u8]]) -> Self {
        let hex = |mark: &&[u8]| mark.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
        let mut command = Command::from(node.command("python3"));
        command.args(["-c", LISTEN, interface]).args(marks.iter().map(hex));
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);
        let mut process = command.spawn().expect("python3 runs");
        let mut out = BufReader::new(process.stdout.take().expect("a pipe"));
        let mut line = String::new();
        out.read_line(&mut line).await.expect("text");
        assert_eq!(line, "ready\n");
        Self { process, out }
    }

    /// How many packets had each of the byte strings.
    pub async fn heard(mut self) -> Vec<u64> {
        drop(self.process.stdin.take());
        let mut text = String::new();
        self.out.read_to_string(&mut text).await.expect("text");
        text.split_whitespace().map(|count| count.parse().expect("a number")).collect()
    }
}
