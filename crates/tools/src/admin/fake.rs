//! A fake single-node cluster for tests. The TCP connection is real, and a callback supplies the
//! replies.

use super::{Cluster, Node};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::thread;

/// The command that stops the fake node.
const STOP: &[u8] = b"STOP";

/// A request handler. It receives the connection number and the arguments, and returns the reply,
/// or `None` to close the connection.
pub(super) type FakeHandler<'a> = &'a mut (dyn FnMut(usize, &[Vec<u8>]) -> Option<Vec<u8>> + Send);

/// Runs `act` against a cluster whose only node handles requests with `answer`.
pub(super) fn cluster<T>(answer: FakeHandler<'_>, act: impl FnOnce(&Cluster) -> T) -> T {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let client = listener.local_addr().unwrap().port();
    let node = Node { id: 1, host: "127.0.0.1".into(), client, ..Node::default() };
    let cluster = Cluster { name: "c".into(), nodes: vec![node], connect: None };
    thread::scope(|scope| {
        scope.spawn(|| {
            for connection in 0.. {
                let (stream, _) = listener.accept().unwrap();
                // Treat a connection error as a normal close.
                if serve(stream, connection, answer).unwrap_or(false) {
                    return;
                }
            }
        });
        let done = act(&cluster);
        let mut stream = TcpStream::connect(("127.0.0.1", client)).unwrap();
        stream.write_all(b"*1\r\n$4\r\nSTOP\r\n").unwrap();
        done
    })
}

/// Serves a connection until it closes. Returns whether the node should stop.
fn serve(stream: TcpStream, connection: usize, answer: FakeHandler<'_>) -> io::Result<bool> {
    let mut output = stream.try_clone()?;
    let mut input = BufReader::new(stream);
    loop {
        let args = args(&mut input)?;
        if args[0] == STOP {
            return Ok(true);
        }
        if args[0] == b"FUNCTION" {
            let (mut reply, none) =
                (Vec::new(), quorate_commands::dump::write_libraries(std::iter::empty()));
            quorate_commands::reply::Reply::new(&mut reply, false).bulk(&none);
            output.write_all(&reply)?;
            continue;
        }
        if args == [&b"CONFIG"[..], b"OVERRIDES"] || args[0] == b"ACL" {
            output.write_all(b"*0\r\n")?;
            continue;
        }
        let Some(reply) = answer(connection, &args) else { return Ok(false) };
        output.write_all(&reply)?;
    }
}

fn args(input: &mut BufReader<TcpStream>) -> io::Result<Vec<Vec<u8>>> {
    let count = number(input)?;
    let mut arg = || {
        let mut arg = vec![0; number(input)? + 2];
        input.read_exact(&mut arg)?;
        arg.truncate(arg.len() - 2);
        Ok(arg)
    };
    (0..count).map(|_| arg()).collect()
}

fn number(input: &mut BufReader<TcpStream>) -> io::Result<usize> {
    let mut line = String::new();
    input.read_line(&mut line)?;
    let number = line.trim_end().get(1..).and_then(|number| number.parse().ok());
    number.ok_or(io::ErrorKind::InvalidData.into())
}
