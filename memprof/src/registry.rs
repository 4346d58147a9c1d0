//! A registry on this machine with one image: a static busybox, and gzip layers, each with a
//! folder of many files.

use serde_json::{Value, json};
use std::{
    fs::{self, File},
    io::{self, BufRead, BufReader, Read, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    path::Path,
    process::Command,
    thread,
    time::Duration,
};

const LAYERS: usize = 6;
const FILES_IN_A_LAYER: usize = 1_000;
const FILE_BYTES: u64 = 5_000;
/// Each download gets 3 MB a second, so that the samples meet downloads and unpacking together.
const PIECE_BYTES: u64 = 60_000;
const PAUSE: Duration = Duration::from_millis(20);

/// Makes the image in `folder`, and serves it under every name until this process ends.
pub(crate) fn start(folder: &Path) -> io::Result<SocketAddr> {
    write_image(folder)?;
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?;
    let folder = folder.to_owned();
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let folder = folder.clone();
            thread::spawn(move || answer(&stream, &folder));
        }
    });
    Ok(address)
}

fn write_image(folder: &Path) -> io::Result<()> {
    let noise = File::open("/dev/urandom")?;
    let mut layers = Vec::new();
    let mut unpacked = Vec::new();
    for layer in 0..LAYERS {
        let files = folder.join(layer.to_string());
        fs::create_dir_all(files.join(layer.to_string()))?;
        fs::copy("/bin/busybox", files.join("busybox"))?;
        for file in 0..FILES_IN_A_LAYER {
            let mut to = File::create(files.join(format!("{layer}/{file}")))?;
            io::copy(&mut (&noise).take(FILE_BYTES), &mut to)?;
        }
        shell(folder, &format!("tar -cf layer -C {layer} . && gzip -1 -k layer"))?;
        unpacked.push(store(folder, "layer")?["digest"].take());
        layers.push(store(folder, "layer.gz")?);
    }
    let command = ["/busybox", "sleep", "1000000"];
    let config = json!({ "config": { "Cmd": command }, "rootfs": { "diff_ids": unpacked } });
    fs::write(folder.join("config"), config.to_string())?;
    let manifest = json!({ "config": store(folder, "config")?, "layers": layers });
    fs::write(folder.join("manifest"), manifest.to_string())
}

/// Names a file by its digest, and returns its descriptor.
fn store(folder: &Path, name: &str) -> io::Result<Value> {
    let digest = format!("sha256:{:.64}", shell(folder, &format!("sha256sum {name}"))?);
    let size = folder.join(name).metadata()?.len();
    fs::rename(folder.join(name), folder.join(&digest))?;
    Ok(json!({ "digest": digest, "size": size }))
}

fn shell(folder: &Path, script: &str) -> io::Result<String> {
    let output = Command::new("sh").args(["-c", script]).current_dir(folder).output()?;
    if !output.status.success() {
        return Err(io::Error::other(format!("`{script}` ended with {}", output.status)));
    }
    String::from_utf8(output.stdout).map_err(io::Error::other)
}

fn answer(mut stream: &TcpStream, folder: &Path) -> io::Result<()> {
    let mut reader = BufReader::new(stream);
    // A node tries TLS first.
    if !reader.fill_buf()?.first().is_some_and(u8::is_ascii_uppercase) {
        return stream.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n");
    }
    let head: String =
        reader.lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
    let path = head.split(' ').nth(1).unwrap_or_default();
    let name = match path.rsplit_once('/') {
        Some((kind, digest)) if kind.ends_with("/blobs") => digest,
        _ => "manifest",
    };
    let file = File::open(folder.join(name))?;
    let bytes = file.metadata()?.len();
    write!(stream, "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: {bytes}\r\n\r\n")?;
    while head.starts_with("GET") && io::copy(&mut (&file).take(PIECE_BYTES), &mut stream)? > 0 {
        thread::sleep(PAUSE);
    }
    Ok(())
}
