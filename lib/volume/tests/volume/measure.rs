//! Benchmarks. Run them with `cargo test --release -p dray-volume measure -- --ignored
//! --nocapture`.

use std::fs;
use std::io::{BufReader, BufWriter, Write};
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;
use std::thread;
use std::time::{Duration, Instant};

use dray_volume::{self as volume, BlockReceiver, BlockSender, LocalReplica, ReplicaLink};

use crate::test_dir::TestDir;
use crate::writer::Writer;

fn timed<T>(what: &str, action: impl FnOnce() -> T) -> T {
    let started = Instant::now();
    let result = action();
    println!("{what}: {:.1} ms", started.elapsed().as_secs_f64() * 1000.0);
    result
}

#[test]
#[ignore = "benchmark"]
fn measure_lifecycle() {
    let place = TestDir::new();
    let image = place.path("image");
    let dir = place.dir("volume");
    for _ in 0..3 {
        let _ = fs::remove_file(&image);
        timed("create 10 GiB", || volume::create(&image, 10 << 30).unwrap());
        timed("mount", || volume::mount(&image, &dir).unwrap());
        println!("{:?}", volume::usage(&image, &dir).unwrap());
        timed("unmount", || volume::unmount(&dir).unwrap());
    }
}

#[test]
#[ignore = "benchmark"]
fn measure_migration() {
    let place = TestDir::new();
    let (image, dir) = place.volume(4 << 30);
    let mut database = fs::File::create(dir.join("database")).unwrap();
    let mib = vec![7; 1 << 20];
    for _ in 0..2048 {
        database.write_all(&mib).unwrap();
    }

    volume::sync(&dir).unwrap();
    let writer = Writer::start("database", &dir);
    thread::sleep(Duration::from_secs(1));

    let (out, back) = UnixStream::pair().unwrap();
    let mut target = BlockReceiver::open(&place.path("copy"), 4 << 30).unwrap();
    let mut source = timed("open the source", || BlockSender::open(&image, &dir).unwrap());
    let mut input = BufReader::with_capacity(1 << 20, back.try_clone().unwrap());
    let mut answers = back;

    thread::scope(|scope| {
        scope.spawn(move || {
            for _ in 0..5 {
                timed("  applied", || target.apply(&mut input).unwrap());
                answers.write_all(b".").unwrap();
            }
            timed("target finish", || target.finish().unwrap());
            answers.write_all(b".").unwrap();
        });

        let mut out_buffered = BufWriter::with_capacity(1 << 20, out.try_clone().unwrap());
        let wait = || std::io::Read::read_exact(&mut &out, &mut [0]).unwrap();
        for _ in 0..4 {
            let pending = timed("pending", || source.pending().unwrap());
            println!("  {} KiB", pending >> 10);
            let sent = timed("round", || {
                let sent = source.send_while(&mut out_buffered, &|| true).unwrap();
                wait();
                sent
            });
            println!("  {} MiB", sent.data_bytes >> 20);
        }

        timed("freeze time", || {
            timed("stop", || writer.stop());
            timed("sync", || volume::sync(&dir).unwrap());
            let frozen = timed("freeze", || volume::freeze(&dir).unwrap());
            let sent = timed("last blocks", || {
                let sent = source.send_final(&mut out_buffered, &frozen).unwrap();
                wait();
                sent
            });
            println!("  {} KiB", sent.data_bytes >> 10);
            wait();
            let copy = place.dir("mounted-copy");
            timed("target mount", || volume::mount(&place.path("copy"), &copy).unwrap());
        });
    });
}

/// Measures the sender and the receiver separately.
#[test]
#[ignore = "benchmark"]
fn measure_first_round() {
    let place = TestDir::new();
    let (image, dir) = place.volume(2 << 30);
    let mut file = fs::File::create(dir.join("file")).unwrap();
    let mib = vec![7; 1 << 20];
    for _ in 0..1024 {
        file.write_all(&mib).unwrap();
    }

    volume::sync(&dir).unwrap();
    let mut source = BlockSender::open(&image, &dir).unwrap();
    timed("source, 1 GiB to nowhere", || {
        source.send_while(&mut std::io::sink(), &|| true).unwrap()
    });

    let mut source = BlockSender::open(&image, &dir).unwrap();
    let mut stream = Vec::with_capacity(1100 << 20);
    timed("source, 1 GiB to memory", || source.send_while(&mut stream, &|| true).unwrap());
    let mut target = BlockReceiver::open(&place.path("copy"), 2 << 30).unwrap();
    timed("target, 1 GiB from memory", || target.apply(&stream[..]).unwrap());
}

/// Measures the overhead that write tracking adds to writes.
#[test]
#[ignore = "benchmark"]
fn measure_tracking_overhead() {
    let place = TestDir::new();
    let (image, dir) = place.volume(1 << 30);
    let file = fs::File::create(dir.join("file")).unwrap();
    let write = || {
        // Write every other page, so that each is a separate request.
        for page in 0..50_000 {
            file.write_all_at(&[7; 4096], page * 8192).unwrap();
        }
        file.sync_data().unwrap();
    };
    write();

    for _ in 0..3 {
        timed("50,000 requests", write);
        let source = BlockSender::open(&image, &dir).unwrap();
        timed("50,000 requests with tracking", write);
        drop(source);
    }
}

/// Measures the replication of a busy 2 GiB database, with one restart of the sender.
#[test]
#[ignore = "benchmark"]
fn measure_replication() {
    let place = TestDir::new();
    let (image, dir) = place.volume(3 << 30);
    let mut database = fs::File::create(dir.join("database")).unwrap();
    for at in 0..2048_u32 {
        database.write_all(&at.to_le_bytes().repeat(1 << 18)).unwrap();
    }

    volume::sync(&dir).unwrap();
    let mut copy = LocalReplica::open(&place.dir("copy"), 3 << 30, ReplicaLink::default()).unwrap();
    let writer = Writer::start("database", &dir);

    for _ in 0..2 {
        let mut source = BlockSender::open(&image, &dir).unwrap();
        timed("resync", || crate::replication::resync(&mut source, &mut copy));
        for _ in 0..3 {
            let mut round = Vec::new();
            source.pending().unwrap();
            let sent = timed("round", || source.send_while(&mut round, &|| true).unwrap());
            timed("  received", || {
                crate::replication::receive_and_commit(&mut copy, &round[..]).unwrap()
            });
            round.clear();

            let frozen = timed("freeze", || volume::freeze(&dir).unwrap());
            let rest = timed("last blocks", || source.send_final(&mut round, &frozen).unwrap());
            drop(frozen);
            timed("  received", || {
                crate::replication::receive_and_commit(&mut copy, &round[..]).unwrap()
            });

            println!(
                "{} KiB, and {} KiB while frozen",
                sent.data_bytes >> 10,
                rest.data_bytes >> 10
            );

            thread::sleep(Duration::from_secs(2));
        }
    }

    drop(writer);
}
