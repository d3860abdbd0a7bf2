//! Records the commands that a server receives.

use std::{
    io::{self, BufRead, BufReader, Lines, Write},
    net::TcpStream,
    time::Duration,
};

use super::Server;

/// A `MONITOR` feed, with one line per command, such as `+1.5 [0 127.0.0.1:4000] "SET" "job" …`.
#[derive(Debug)]
pub struct Monitor(Lines<BufReader<TcpStream>>);

impl Monitor {
    /// Starts recording the commands from all of the server's clients.
    pub fn start(server: &Server) -> io::Result<Self> {
        let mut stream = TcpStream::connect(("127.0.0.1", server.port()))?;
        stream.set_read_timeout(Some(READ_TIMEOUT))?;
        stream.write_all(b"MONITOR\r\n")?;
        let mut lines = BufReader::new(stream).lines();
        match lines.next().transpose()?.as_deref() {
            Some("+OK") => Ok(Self(lines)),
            reply => Err(io::Error::other(format!("MONITOR failed: {reply:?}"))),
        }
    }

    /// Returns the commands that the server has executed so far, including those called from Lua.
    pub fn finish(self, server: &Server) -> io::Result<Vec<String>> {
        let marker = server.cmd::<()>(&["ECHO", END_MARKER]);
        marker.map_err(io::Error::other)?;
        let is_end =
            |line: &io::Result<String>| line.as_ref().is_ok_and(|line| line.contains(END_MARKER));
        self.0.take_while(|line| !is_end(line)).collect()
    }
}

const END_MARKER: &str = "the end";
const READ_TIMEOUT: Duration = Duration::from_secs(60);
