//! The messages between the child process that runs a script and its parent process, the host. On
//! the socket, each message is one frame: a length (u32, little endian) followed by JSON.
//!
//! We use JSON because JavaScript values convert to it directly, and because the frames are
//! readable when debugging. The size of a frame is limited, so a script cannot make its host buffer
//! more than [`SCRIPT_FRAME_BYTES_MAX`].

use std::{
    collections::BTreeMap,
    io::{self, Read},
    path::PathBuf,
};

use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::Value;

use disco_model::base::limits::{SCRIPT_FRAME_BYTES_MAX, SCRIPT_INPUT_BYTES_MAX};
use disco_os::frame;

/// Where a script's modules come from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Modules {
    /// Files in this folder and below it. `run` also starts programs there.
    Folder(PathBuf),
    /// Module name (`cluster.js`, `lib/web.js`) to source text.
    Memory(BTreeMap<String, String>),
}

impl Modules {
    /// Returns whether a module with this name exists.
    pub fn has(&self, name: &str) -> bool {
        match self {
            Modules::Folder(folder) => folder.join(name).exists(),
            Modules::Memory(texts) => texts.contains_key(name),
        }
    }
}

/// The cluster and the project that cluster.js is applied to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProjectContext {
    /// The cluster's name.
    pub cluster: String,
    /// The project that the modules belong to; empty: the cluster's first project.
    pub project: String,
}

/// An argument of a hook.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Arg {
    Json(Value),
    /// A placeholder for the cluster object that `init()` returned. That object exists only in the
    /// child, which replaces the placeholder with it.
    Handle,
}

/// What the script may do while it runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum ScriptMode {
    /// client.js: the script may call the bootstrap functions.
    Client,
    /// cluster.js while it loads, in `init()` and in `configure()`: its declarations are collected,
    /// and nothing changes yet.
    Recording,
    /// cluster.js after `configure()`: its calls take effect at once.
    Live,
}

/// The function or expression to run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum CallTarget {
    /// An exported function. In `Live` mode it may be missing, and its return value is ignored.
    Hook(String),
    /// `configure(cluster)`, if the script exports it. The answer contains everything declared
    /// since the module started to load.
    Configure,
    /// A function that the script registered, for example with `every` or `on`. The functions are
    /// numbered in the order of registration.
    Registered(u32),
    /// An expression, or statements, with the module's exports in scope. The answer is the printed
    /// value. Without a module, the expression sees a cluster that is named by the field `cluster`
    /// and has no options.
    Expression { text: String, cluster: String },
}

/// The result of a `fetch` or `run` in `ScriptMode::Recording`. The host keeps it for replays.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Response {
    /// A fingerprint of the call's arguments.
    pub request: u64,
    pub result: Result<Value, String>,
}

/// A message from the host to the child.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum ToChild {
    /// The first frame: the modules, and the limits that the child itself enforces.
    ///
    /// `home` is the cluster and the project of a cluster.js. With `rehearsal`, the child refuses
    /// the script's calls of `run` and `fetch`. With `confined`, it refuses `run`, and a `fetch` of
    /// addresses that only this machine can reach. With `converts_values`, it silently converts
    /// values that JSON cannot represent, as earlier releases did.
    Start {
        modules: Modules,
        home: Option<ProjectContext>,
        memory_bytes: u64,
        idle_ms: u64,
        commands_max: usize,
        rehearsal: bool,
        confined: bool,
        converts_values: bool,
    },
    /// Answer the script's `fetch` and `run` calls with these recorded responses, instead of making
    /// the requests. Sent before `Load`.
    Replay(Vec<Response>),
    /// Evaluate this module. The answer is `Loaded` or `Failed`.
    Load { file: String, mode: ScriptMode },
    /// Call this target. The answer is `Done` or `Failed`.
    Call { target: CallTarget, args: Vec<Arg>, mode: ScriptMode },
    /// The answer to the `Operation` with the same id.
    Answer { id: u64, result: Result<Value, String> },
}

/// A function `configure` that a script declares, but neither exports nor registers as a hook.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct UnexportedConfigure {
    pub file: String,
    /// Whether the script refers to the function, for example to call it in `init`.
    pub is_used: bool,
}

/// A message from the child to the host.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum ToHost {
    /// The engine is ready and the limits apply. The child has not loaded a script yet.
    Ready,
    /// The script has resumed running.
    Busy,
    /// The script cannot continue until a timer fires, one of its own requests completes, or the
    /// host answers.
    Waiting,
    /// The script has printed a line.
    Console { level: String, text: String },
    /// The script asks the host to carry out an operation. The host replies with `Answer`.
    Operation { id: u64, op: String, args: Value },
    /// A `fetch` or `run` has finished, and the host should record its result.
    Response(Response),
    /// The child has refused a call, because the script lacks a permission.
    Refused(String),
    /// The module has been evaluated.
    Loaded {
        /// The names of the functions that the host can call.
        hooks: Vec<String>,
        /// The names of the exports that are not functions.
        values: Vec<String>,
        unexported: Option<UnexportedConfigure>,
    },
    /// The call has returned.
    Done { value: Value },
    /// The load or the call has failed. `stack` has the stack lines that refer to the user's own
    /// files, like `at name (file:line:column)`, innermost first.
    Failed { message: String, stack: String },
}

/// Encodes a message as a frame: its length, followed by its JSON.
///
/// # Errors
/// `InvalidData`: the frame is too large (the text says how large it is).
pub(crate) fn encode(frame: &impl Serialize, bytes_max: usize) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; 4];
    serde_json::to_writer(&mut bytes, frame).map_err(io::Error::other)?;
    let size = bytes.len() - 4;
    if size > bytes_max {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            format!("a message may have at most {bytes_max} bytes, not {size}"),
        ));
    }
    bytes[..4].copy_from_slice(&frame::head(size)?);
    Ok(bytes)
}

/// Waits for one frame from the host and reads it. `None`: the other side has closed the socket.
///
/// # Errors
/// An error of the socket; `InvalidData` if the frame is too long or its text is not valid.
pub(crate) fn read<F: DeserializeOwned>(mut from: impl Read) -> io::Result<Option<F>> {
    frame::blocking::receive_bytes(&mut from, SCRIPT_INPUT_BYTES_MAX)?
        .as_deref()
        .map(decode)
        .transpose()
}

/// Collects bytes as they arrive, and decodes each complete frame. So a reader may be interrupted
/// after any byte without losing data.
#[derive(Debug, Default)]
pub(crate) struct Decoder {
    buffer: Vec<u8>,
}

impl Decoder {
    pub(crate) fn handle_bytes(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }

    /// Takes the next frame out of the buffer. Returns `None` if that frame is not complete yet.
    ///
    /// # Errors
    /// As [`read`]. After an error the stream cannot be used any more.
    pub(crate) fn poll_frame<F: DeserializeOwned>(&mut self) -> io::Result<Option<F>> {
        let Some(length) = self.buffer.first_chunk::<4>() else { return Ok(None) };
        let end = 4 + frame::length(*length, SCRIPT_FRAME_BYTES_MAX)?;
        let Some(body) = self.buffer.get(4..end) else { return Ok(None) };
        let frame = decode(body)?;
        self.buffer.drain(..end);
        // Release the memory that one large frame needed.
        self.buffer.shrink_to(64 * 1024);
        Ok(Some(frame))
    }
}

fn decode<F: DeserializeOwned>(body: &[u8]) -> io::Result<F> {
    serde_json::from_slice(body).map_err(|e| io::Error::new(io::ErrorKind::InvalidData, e))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_arrive_whole_however_the_bytes_are_cut() {
        let frames = [
            ToHost::Ready,
            ToHost::Console { level: "log".into(), text: "é\n".repeat(50) },
            ToHost::Done { value: Value::Null },
        ];
        let bytes: Vec<u8> = frames
            .iter()
            .flat_map(|f| encode(f, SCRIPT_FRAME_BYTES_MAX).expect("the frame is small enough"))
            .collect();
        for cut in [1, 3, 7, bytes.len()] {
            let mut decoder = Decoder::default();
            let mut seen = Vec::new();
            for piece in bytes.chunks(cut) {
                decoder.handle_bytes(piece);
                while let Some(frame) =
                    decoder.poll_frame::<ToHost>().expect("the frames are complete")
                {
                    seen.push(format!("{frame:?}"));
                }
            }
            assert_eq!(seen, frames.iter().map(|f| format!("{f:?}")).collect::<Vec<_>>());
        }
    }

    #[test]
    fn a_frame_that_is_too_long_is_refused_on_both_sides() {
        let long =
            ToHost::Console { level: "log".into(), text: "x".repeat(SCRIPT_FRAME_BYTES_MAX) };
        assert!(
            encode(&long, SCRIPT_FRAME_BYTES_MAX)
                .expect_err("a long value is refused")
                .to_string()
                .contains("a message may have at most")
        );
        let mut decoder = Decoder::default();
        decoder.handle_bytes(&[0xff; 8]);
        assert!(decoder.poll_frame::<ToHost>().is_err());
        assert!(read::<ToHost>(&[0xff_u8; 8][..]).is_err());
    }
}
