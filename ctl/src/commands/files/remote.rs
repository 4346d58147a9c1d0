//! Finds a task, a volume or a backup, and opens a streaming request to list, read or write its
//! files.

use crate::{
    args::table::BackupChoice,
    commands::{
        node_name,
        services::{on_node, service::or_misspelt},
        session::ClusterSession,
        volumes::{backup, lookup, unlisted},
    },
    render::volumes::doubt,
    terminal::{
        message::{Failure, FailureContext as _},
        out::now_ms,
    },
};
use async_channel::Receiver;
use disco_model::{base::shell, volumes::files::FilesAction};
use proto::v1::{self, volume_input::Input, volume_output::Output};
use tonic::{Code, Streaming};

/// The task, volume or backup that holds the files, with the name that the user typed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Holder {
    Task(String),
    Volume(String),
    Backup(String),
}

impl Holder {
    /// Returns the holder that `--node` selects: the service's task on that node, or the node's own
    /// volume, like `buffer@shop12`.
    pub(super) async fn on(
        &self,
        session: &mut ClusterSession,
        name_or_id: &str,
        what: &str,
    ) -> Result<Holder, Failure> {
        let name = match self {
            Holder::Task(typed) => {
                let name = session.service_name(typed).await?;
                // A leading slash keeps the project's prefix from being added again.
                let task = on_node::task(session, &name, name_or_id).await?;
                return Ok(Holder::Task(format!("/{task}")));
            }
            Holder::Volume(name) | Holder::Backup(name) => name,
        };
        let status = session.client.status(false).await.context(what)?;
        Ok(match self {
            Holder::Backup(_) => Holder::Backup(format!(
                "{name}@{}",
                node_name::find(&status.nodes, name_or_id)?.name
            )),
            _ => Holder::Volume(format!("{name}@{}", on_node::find(&status, name_or_id)?.name)),
        })
    }
}

/// A path in a task, a volume or a backup, with the request that lists, reads or writes it.
pub(super) struct Remote {
    base_request: v1::VolumeAsk,
    pub files: v1::FilesAsk,
    /// The services that use the volume. Empty for a task or a backup.
    pub used_by: Vec<String>,
    /// The hint for the user if the path does not exist.
    hint: Option<String>,
}

impl Remote {
    /// Looks up the task, volume or backup (`holder`) that has `path`, and prepares a request to
    /// perform `action` on that path. For a backup, `choice` selects which one, and the user is
    /// told. `what` is the first line of an error message.
    pub(super) async fn find(
        session: &mut ClusterSession,
        (holder, path): (&Holder, &str),
        choice: &BackupChoice,
        action: FilesAction,
        what: &str,
    ) -> Result<Remote, Failure> {
        let mut remote = Remote {
            base_request: v1::VolumeAsk { work: "files".into(), ..Default::default() },
            files: v1::FilesAsk {
                action: action.as_str().into(),
                path: if path.is_empty() { "/" } else { path }.into(),
                ..Default::default()
            },
            used_by: Vec::new(),
            hint: None,
        };

        let name = match holder {
            Holder::Task(task) => {
                remote.files.task = session.service_name(task).await?;
                return Ok(remote);
            }
            Holder::Volume(name) | Holder::Backup(name) => &session.volume_name(name).await?,
        };

        let status = session.client.status(false).await.context(what)?;
        let project = session.project()?;
        if let Holder::Backup(_) = holder {
            let volume = lookup::with_backups(&status, &project, name)?;
            let at_ms = choice.at.map(|at| at.at_ms(now_ms()));
            let snapshot = choice.snapshot.as_deref();
            let volume = &unlisted::include(session, &status, volume, snapshot, what).await?;
            let (backup, is_chosen) = backup::choose(volume, &status, (at_ms, snapshot), what)?;
            if let Some(warning) = doubt(volume)
                && !is_chosen
            {
                session.out.say(warning);
            }
            session.out.say(format!("reading {}", backup.describe()));
            remote.files.repository = Some(backup.place.repository);
            remote.files.snapshot = backup.snapshot.into();
            remote.hint = Some(format!(
                "`disco volume files {} --backup` lists its files, and `--at TIME` selects an \
                 earlier backup",
                shell::word(&name)
            ));
            return Ok(remote);
        }

        let volume = lookup::find(&status.volumes, &project, name)
            .or_else(|| lookup::find_trashed(&status.given_up_volumes, &project, name))
            .ok_or_else(|| lookup::unknown(&status, name))?;
        if volume.name.starts_with('/') {
            return Err(Failure::negative(what)
                .because("it is a bind mount")
                .hint("name a task that has it, as in `disco cp SERVICE:PATH .`"));
        }

        (remote.base_request.name, remote.base_request.number) =
            (volume.name.clone(), volume.number);
        remote.used_by = volume.used_by.clone();
        remote.hint = Some(format!(
            "paths begin at the top of the volume; `disco volume files {}` lists them",
            shell::word(&name)
        ));
        Ok(remote)
    }

    /// Whether this is a volume, and `other` is the same volume or a task that mounts it.
    pub(super) fn is_part_of(&self, other: &Remote) -> bool {
        let task = &other.files.task;
        let service = task.rsplit_once('.').map_or(&**task, |(service, _)| service);
        !self.base_request.name.is_empty() && self.base_request == other.base_request
            || self.used_by.iter().any(|user| user == service)
    }

    /// Opens the stream to the node, and returns its replies once the node is ready. `what` is the
    /// first line of an error message.
    ///
    /// `inputs` carries the data to send, and closing it ends the request. Send nothing before this
    /// function returns, because the request may be retried.
    pub(super) async fn open(
        &self,
        session: &mut ClusterSession,
        inputs: Receiver<Input>,
        what: &str,
    ) -> Result<Replies, Failure> {
        // Add the file operation to the base request, which identifies the target.
        let request =
            v1::VolumeAsk { files: Some(self.files.clone()), ..self.base_request.clone() };
        let mut stream = match session.client.volume(request, inputs).await {
            // `files.task` is the task or service that the user has named. It may be mistyped, so
            // suggest a similar name.
            Err(error) if !self.files.task.is_empty() => {
                return Err(or_misspelt(session, &self.files.task, error.failure(what)).await);
            }
            stream => stream.context(what)?,
        };
        let first = stream.message().await;
        let replies = Replies { stream, what: what.into(), hint: self.hint.clone() };
        // The first reply only says that the node is ready.
        replies.output_of(first)?;
        Ok(replies)
    }
}

pub(super) struct Replies {
    stream: Streaming<v1::VolumeOutput>,
    what: String,
    hint: Option<String>,
}

impl Replies {
    /// Returns the next reply. The last one is `Output::LeftOut`, with the number of skipped files.
    pub(super) async fn next(&mut self) -> Result<Output, Failure> {
        let next = self.stream.message().await;
        self.output_of(next)
    }

    /// Extracts the content of a node's reply. The end of the stream is an error, because callers
    /// stop reading at the final message.
    fn output_of(
        &self,
        reply: Result<Option<v1::VolumeOutput>, tonic::Status>,
    ) -> Result<Output, Failure> {
        let failure = || Failure::negative(self.what.as_str());
        match reply {
            Ok(reply) => (reply.and_then(|reply| reply.output))
                .ok_or_else(|| failure().because("the node closed the connection")),
            Err(status) => Err(match &self.hint {
                Some(hint) if status.code() == Code::NotFound => {
                    failure().because_of(&status).hint(hint)
                }
                _ => failure().because_of(&status),
            }),
        }
    }
}
