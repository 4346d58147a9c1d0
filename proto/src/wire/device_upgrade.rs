//! Converts the messages of the service `DeviceUpgrade`.

use crate::v1::{self, device_check_reply::Step};
use disco_model::{
    base::ids::TaskNumber,
    cluster::device_release::{ProgramAnswer, ProgramOrder, ProgramReport, ProgramStep},
};

pub fn report(check: v1::DeviceCheck) -> ProgramReport {
    let order = |order: v1::DeviceOrder| ProgramOrder {
        sha256: order.sha256,
        release: order.release,
        within_s: order.within_s,
        tasks: order.tasks.into_iter().map(TaskNumber).collect(),
    };
    ProgramReport {
        architecture: check.architecture,
        sha256: check.sha256,
        version: check.version,
        before: check.before,
        is_on_trial: check.is_on_trial,
        has_orders: check.has_orders,
        last_order: check.last_order.map(order),
        failure: check.failure,
    }
}

pub fn reply(answer: ProgramAnswer) -> v1::DeviceCheckReply {
    let step = match answer.step {
        ProgramStep::Keep => None,
        ProgramStep::Try(ProgramOrder { sha256, release, within_s, tasks }) => {
            let tasks = tasks.into_iter().map(|task| task.0).collect();
            Some(Step::Run(v1::DeviceOrder { sha256, release, within_s, tasks }))
        }
        ProgramStep::Wait(reason) => Some(Step::Wait(reason)),
        ProgramStep::Confirm => Some(Step::Confirm(true)),
        ProgramStep::GiveUp => Some(Step::GiveUp(true)),
    };
    v1::DeviceCheckReply { name: answer.name, is_recorded: answer.is_recorded, step }
}

#[cfg(test)]
mod tests {
    use super::*;
    use prost::Message as _;

    /// Devices of 0.4.0 send and expect these bytes for ever.
    #[test]
    fn the_messages_never_change() {
        let text = || "a".to_owned();
        let order = v1::DeviceOrder { sha256: text(), release: 2, within_s: 3, tasks: vec![4] };
        let order_bytes = b"\x0a\x01a\x10\x02\x18\x03\x22\x01\x04";
        let check = v1::DeviceCheck {
            architecture: text(),
            sha256: text(),
            version: text(),
            before: text(),
            is_on_trial: true,
            has_orders: true,
            last_order: Some(order.clone()),
            failure: Some(text()),
        };
        let head = b"\x0a\x01a\x12\x01a\x1a\x01a\x22\x01a\x28\x01\x30\x01\x3a\x0a";
        assert_eq!(check.encode_to_vec(), [&head[..], order_bytes, b"\x42\x01a"].concat());

        for (step, bytes) in [
            (Step::Run(order), [&b"\x1a\x0a"[..], order_bytes].concat()),
            (Step::Wait(text()), b"\x22\x01a".to_vec()),
            (Step::Confirm(true), b"\x28\x01".to_vec()),
            (Step::GiveUp(true), b"\x30\x01".to_vec()),
        ] {
            let reply = v1::DeviceCheckReply { name: text(), is_recorded: true, step: Some(step) };
            assert_eq!(reply.encode_to_vec(), [&b"\x0a\x01a\x10\x01"[..], &bytes].concat());
        }

        let request = v1::DownloadRequest { sha256: text(), offset: 2 };
        assert_eq!(request.encode_to_vec(), b"\x0a\x01a\x10\x02");
        let reply = v1::DownloadReply { total: 1, deflated: vec![2] };
        assert_eq!(reply.encode_to_vec(), b"\x08\x01\x12\x01\x02");
    }
}
