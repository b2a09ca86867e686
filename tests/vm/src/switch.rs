//! The network between the VMs: a non-learning Ethernet switch over Unix datagram sockets.
//!
//! QEMU sends each VM's frames to that VM's port, and the port's thread floods them to all other VMs. No
//! traffic leaves this process and QEMU; the VMs have no other network.

use anyhow::{Context, Result};
use std::io;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Size of the frame buffer, larger than any MTU.
const FRAME_BYTES: usize = 65_536;
/// A frame is dropped if a VM doesn't accept it within this time, as with a full queue.
const SEND_TIMEOUT: Duration = Duration::from_millis(200);

/// The pair of Unix sockets that connects a VM's NIC to the switch.
#[derive(Debug, Clone)]
pub struct NicSockets {
    /// The socket on which QEMU receives frames.
    pub machine: PathBuf,
    /// The switch port to which QEMU sends frames.
    pub port: PathBuf,
}

impl NicSockets {
    /// Returns the socket paths for the VM `name`.
    #[must_use]
    pub fn of(dir: &Path, name: &str) -> NicSockets {
        NicSockets { machine: dir.join(format!("{name}.card")), port: dir.join(format!("{name}.port")) }
    }
}

/// Starts the switch, with one thread per port that runs until the process exits.
pub fn connect(sockets: &[NicSockets]) -> Result<()> {
    for (number, socket) in sockets.iter().enumerate() {
        let port = UnixDatagram::bind(&socket.port)
            .with_context(|| format!("failed to bind switch port {}", socket.port.display()))?;
        port.set_write_timeout(Some(SEND_TIMEOUT))?;
        let others = sockets.iter().enumerate().filter(|(other, _)| *other != number);
        let others: Vec<PathBuf> = others.map(|(_, socket)| socket.machine.clone()).collect();
        std::thread::Builder::new().name(format!("port {number}")).spawn(move || forward(&port, &others))?;
    }
    Ok(())
}

/// Floods one VM's frames to the others. A VM that is off or too slow loses frames, as on a real network.
fn forward(port: &UnixDatagram, others: &[PathBuf]) -> io::Result<()> {
    let mut frame = vec![0; FRAME_BYTES];
    loop {
        let length = port.recv(&mut frame)?;
        for other in others {
            let _lost = port.send_to(&frame[..length], other);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_flood_to_all_other_ports() {
        let dir = tempfile::tempdir().unwrap();
        let sockets = ["a", "b", "c"].map(|name| NicSockets::of(dir.path(), name));
        connect(&sockets).unwrap();
        let cards: Vec<UnixDatagram> =
            sockets.iter().map(|socket| UnixDatagram::bind(&socket.machine).unwrap()).collect();
        cards[1].send_to(b"frame", &sockets[1].port).unwrap();
        for card in [&cards[0], &cards[2]] {
            card.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
            let mut frame = [0; 16];
            let length = card.recv(&mut frame).unwrap();
            assert_eq!(&frame[..length], b"frame");
        }
        cards[1].set_nonblocking(true).unwrap();
        assert!(cards[1].recv(&mut [0; 16]).is_err(), "frame must not be echoed to its sender");
    }
}
