//! The network between the VMs: a learning Ethernet switch over Unix datagram sockets.
//!
//! QEMU sends each VM's frames to that VM's port. Each VM has a queue of its own, so that one that
//! reboots and takes no frames delays no other. No traffic leaves this process and QEMU; the VMs
//! have no other network.

use std::collections::HashMap;
use std::io;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::{Context, Result};

/// Size of the frame buffer, larger than any MTU.
const FRAME_BYTES: usize = 65_536;
/// How many frames may wait for a VM. Further ones are lost, as on a real network.
const QUEUE_FRAMES: usize = 1024;

/// The port at which each MAC address was last seen.
type MacTable = Arc<Mutex<HashMap<Vec<u8>, usize>>>;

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
        NicSockets {
            machine: dir.join(format!("{name}.card")),
            port: dir.join(format!("{name}.port")),
        }
    }
}

/// Starts the switch, with two threads per port that run until the process exits.
pub fn connect(sockets: &[NicSockets]) -> Result<()> {
    let (queues, outboxes): (Vec<_>, Vec<_>) =
        sockets.iter().map(|_| sync_channel::<Vec<u8>>(QUEUE_FRAMES)).unzip();
    let table = MacTable::default();
    for (number, (socket, outbox)) in sockets.iter().zip(outboxes).enumerate() {
        let port = UnixDatagram::bind(&socket.port)
            .with_context(|| format!("failed to bind switch port {}", socket.port.display()))?;
        let sender = port.try_clone()?;
        let machine = socket.machine.clone();
        std::thread::spawn(move || {
            outbox.iter().for_each(|frame| drop(sender.send_to(&frame, &machine)))
        });

        let queues = queues.clone();
        let table = table.clone();
        std::thread::spawn(move || forward(&port, number, &queues, &table));
    }

    Ok(())
}

fn forward(
    port: &UnixDatagram,
    own: usize,
    queues: &[SyncSender<Vec<u8>>],
    table: &MacTable,
) -> io::Result<()> {
    let mut buffer = vec![0; FRAME_BYTES];
    loop {
        let length = port.recv(&mut buffer)?;
        let mut table = table.lock().unwrap_or_else(PoisonError::into_inner);
        table.insert(buffer[6..12].to_vec(), own);

        let known = table.get(&buffer[..6]);
        for (number, queue) in queues.iter().enumerate() {
            if number != own && known.is_none_or(|known| *known == number) {
                let _lost = queue.try_send(buffer[..length].to_vec());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn frames_flood_to_all_other_ports_even_if_one_is_stuck() {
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

        // The first machine takes no more frames, as during a reboot.
        cards[1].set_nonblocking(false).unwrap();
        for _ in 0..2 * QUEUE_FRAMES {
            cards[1].send_to(b"frame", &sockets[1].port).unwrap();
            cards[2].recv(&mut [0; 16]).unwrap();
        }
    }
}
