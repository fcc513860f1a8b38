//! Checks congestion control, connection backlogs and socket buffers.

use crate::finding::{Change, Finding, Grade, Recommendation, Who, bytes_text};
use crate::host::{CONGESTION_CONTROL, Host};

/// Connections that may wait to be accepted.
const BACKLOG_MIN: u64 = 1024;
const BACKLOG_WANTED: u64 = 4096;
/// The most data that one connection may have in flight: 1 Gbit/s over 30 ms.
const BUFFER_MIN: u64 = 4 << 20;
/// What the broker asks for, for each connection.
const SEND_MIN: u64 = 1 << 20;
/// Processors from which on one queue of a card keeps one of them busy for all.
pub(super) const SPREAD_FROM: usize = 4;

pub(super) fn look(host: &Host, findings: &mut Vec<Finding>) {
    const CONGESTION: Recommendation = Recommendation {
        name: "congestion control",
        wanted: "cubic",
        why: "BBR paces with timers, even on loopback, which costs several times the CPU time per byte",
        who: Who::Root,
    };
    const BACKLOG: Recommendation = Recommendation {
        name: "connection backlog",
        wanted: "1024 or more",
        why: "when a broker starts, all its clients connect at once",
        who: Who::Root,
    };
    const BUFFERS: Recommendation = Recommendation {
        name: "socket buffers",
        wanted: "a maximum of at least 4 MiB",
        why: "a distant client can transfer at most one buffer per round trip",
        who: Who::Root,
    };
    const SEND: Recommendation = Recommendation {
        name: "send buffers",
        wanted: "a maximum of at least 1 MiB",
        why: "a large fetch response then fits in one send instead of several",
        who: Who::Root,
    };
    const CONTROL: &str = "net.ipv4.tcp_congestion_control";
    if let Some(control) = host.text(CONGESTION_CONTROL) {
        let grade = if control.starts_with("bbr") { Grade::Warning } else { Grade::Good };
        findings.push(CONGESTION.found(control, grade, vec![Change::sysctl(CONTROL, "cubic")]));
    }
    let limits = ["net.core.somaxconn", "net.ipv4.tcp_max_syn_backlog"].map(|name| {
        let value = host.number(&format!("/proc/sys/{}", name.replace('.', "/")));
        (name, value.unwrap_or(u64::MAX))
    });
    let low: Vec<_> = limits.iter().filter(|(_, value)| *value < BACKLOG_MIN).collect();
    let found = low.first().map_or("enough".to_owned(), |(name, value)| format!("{name} {value}"));
    let grade = if low.is_empty() { Grade::Good } else { Grade::Warning };
    let changes = low.iter().map(|(name, _)| Change::sysctl(name, BACKLOG_WANTED)).collect();
    findings.push(BACKLOG.found(found, grade, changes));
    let mut least = u64::MAX;
    let mut changes = Vec::new();
    for name in ["tcp_rmem", "tcp_wmem"] {
        let Some(text) = host.text(&format!("/proc/sys/net/ipv4/{name}")) else { continue };
        let sizes: Vec<u64> = text.split_whitespace().filter_map(|it| it.parse().ok()).collect();
        let &[low, first, most] = &sizes[..] else { continue };
        least = least.min(most);
        if most < BUFFER_MIN {
            let value = format!("{low}\t{first}\t{BUFFER_MIN}");
            changes.push(Change::sysctl(&format!("net.ipv4.{name}"), value));
        }
    }
    if least < u64::MAX {
        let grade = if changes.is_empty() { Grade::Good } else { Grade::Advice };
        findings.push(BUFFERS.found(bytes_text(least), grade, changes));
    }
    if let Some(bytes) = host.number("/proc/sys/net/core/wmem_max") {
        let grade = if bytes < SEND_MIN { Grade::Advice } else { Grade::Good };
        let change = Change::sysctl("net.core.wmem_max", BUFFER_MIN);
        findings.push(SEND.found(bytes_text(bytes), grade, vec![change]));
    }
    look_at_windows(host, findings);
    look_at_queues(host, findings);
}

fn look_at_windows(host: &Host, findings: &mut Vec<Finding>) {
    const SCALING: Recommendation = Recommendation {
        name: "window scaling",
        wanted: "on",
        why: "without window scaling, a client can transfer at most 64 KiB per round trip",
        who: Who::Root,
    };
    if let Some(scaling) = host.number("/proc/sys/net/ipv4/tcp_window_scaling") {
        let (found, grade) =
            if scaling == 0 { ("off", Grade::Warning) } else { ("on", Grade::Good) };
        findings.push(SCALING.found(
            found,
            grade,
            vec![Change::sysctl("net.ipv4.tcp_window_scaling", 1)],
        ));
    }
}

/// A card with one queue interrupts one processor for all.
fn look_at_queues(host: &Host, findings: &mut Vec<Finding>) {
    const QUEUES: Recommendation = Recommendation {
        name: "receive queues",
        wanted: "several queues, or receive packet steering (RPS)",
        why: "a single CPU processes the incoming packets of all shards",
        who: Who::Root,
    };
    let cpus = host.cpus();
    let mut lone = Vec::new();
    for card in host.names("/sys/class/net") {
        let queues = host.names(&format!("/sys/class/net/{card}/queues")).into_iter();
        let mut received = queues.filter(|queue| queue.starts_with("rx-"));
        let (Some(first), None) = (received.next(), received.next()) else { continue };
        let spread = format!("/sys/class/net/{card}/queues/{first}/rps_cpus");
        let is_alone =
            host.text(&spread).is_some_and(|mask| mask.chars().all(|it| "0,".contains(it)));
        if host.has(&format!("/sys/class/net/{card}/device")) && is_alone {
            lone.push((card, spread));
        }
    }
    if cpus < SPREAD_FROM || lone.is_empty() {
        return;
    }
    let found = format!("{} has one queue", lone[0].0);
    let changes = lone.into_iter().map(|(_, path)| Change::file(path, cpu_mask(cpus))).collect();
    findings.push(QUEUES.found(found, Grade::Advice, changes));
}

/// The first processors as the kernel writes a set of them: hexadecimal, 32 to a word.
fn cpu_mask(count: usize) -> String {
    let word = |count: usize| if count >= 32 { u32::MAX } else { (1 << count) - 1 };
    let (full, rest) = (count / 32, count % 32);
    let first = (rest > 0).then(|| format!("{:x}", word(rest)));
    let others = std::iter::repeat_n(format!("{:08x}", word(32)), full);
    first.into_iter().chain(others).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::cpu_mask;

    #[test]
    fn sets_of_processors_are_written_in_words() {
        let masks = [1, 4, 32, 36].map(cpu_mask);
        assert_eq!(masks, ["1", "f", "ffffffff", "f,ffffffff"]);
    }
}
