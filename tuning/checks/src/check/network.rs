//! Checks congestion control, connection backlogs and socket buffers.

use millrace_host::Host;
use millrace_text::units::format_binary_bytes;

use crate::finding::{Change, Finding, Grade, Recommendation, Role, sysctl_path};

/// The file that selects the default TCP congestion control.
pub const CONGESTION_CONTROL: &str = "/proc/sys/net/ipv4/tcp_congestion_control";

/// At least this many connections should be able to wait for `accept`.
const BACKLOG_MIN: u64 = 1024;
const BACKLOG_WANTED: u64 = 4096;
/// One connection has this much data in flight at 1 Gbit/s and a round trip of 30 ms.
const BUFFER_MIN: u64 = 4 << 20;
/// The broker requests a send buffer of this size for each connection.
const SEND_MIN: u64 = 1 << 20;
/// With this many CPUs or more, one of them cannot process the packets for all the others.
pub(super) const MANY_CPUS: usize = 4;

pub(super) fn check(host: &Host, findings: &mut Vec<Finding>) {
    check_congestion_control(host, findings);
    check_backlog(host, findings);
    check_buffers(host, findings);
    check_window_scaling(host, findings);
    check_queues(host, findings);
}

fn check_congestion_control(host: &Host, findings: &mut Vec<Finding>) {
    const CONGESTION: Recommendation = Recommendation {
        name: "congestion control",
        recommended: "cubic",
        reason: "BBR paces with timers, even on loopback, which costs several times the CPU time per byte",
        role: Role::Root,
    };

    if let Some(control) = host.text(CONGESTION_CONTROL) {
        let grade = if control.starts_with("bbr") { Grade::Warning } else { Grade::Good };
        let change = Change::file(CONGESTION_CONTROL, "cubic");
        findings.push(CONGESTION.finding(control, grade, vec![change]));
    }
}

fn check_backlog(host: &Host, findings: &mut Vec<Finding>) {
    const BACKLOG: Recommendation = Recommendation {
        name: "connection backlog",
        recommended: "1024 or more",
        reason: "when a broker starts, all its clients connect at once",
        role: Role::Root,
    };

    let mut low = Vec::new();
    for name in ["net.core.somaxconn", "net.ipv4.tcp_max_syn_backlog"] {
        if let Some(value) = host.number(&sysctl_path(name))
            && value < BACKLOG_MIN
        {
            low.push((name, value));
        }
    }

    let current =
        low.first().map_or("enough".to_owned(), |(name, value)| format!("{name} {value}"));
    let grade = if low.is_empty() { Grade::Good } else { Grade::Warning };
    let changes = low.iter().map(|(name, _)| Change::sysctl(name, BACKLOG_WANTED)).collect();
    findings.push(BACKLOG.finding(current, grade, changes));
}

fn check_buffers(host: &Host, findings: &mut Vec<Finding>) {
    const BUFFERS: Recommendation = Recommendation {
        name: "socket buffers",
        recommended: "a maximum of at least 4 MiB",
        reason: "a distant client can transfer at most one buffer per round trip",
        role: Role::Root,
    };
    const SEND: Recommendation = Recommendation {
        name: "send buffers",
        recommended: "a maximum of at least 1 MiB",
        reason: "it limits socket.send.buffer.bytes, if that is set",
        role: Role::Root,
    };

    let mut smallest_max = u64::MAX;
    let mut changes = Vec::new();
    for name in ["tcp_rmem", "tcp_wmem"] {
        let sizes = host.numbers(&format!("/proc/sys/net/ipv4/{name}"));
        let &[min, initial, max] = &sizes[..] else { continue };
        smallest_max = smallest_max.min(max);
        if max < BUFFER_MIN {
            let value = format!("{min}\t{initial}\t{BUFFER_MIN}");
            changes.push(Change::sysctl(&format!("net.ipv4.{name}"), value));
        }
    }
    if smallest_max < u64::MAX {
        let grade = if changes.is_empty() { Grade::Good } else { Grade::Advice };
        findings.push(BUFFERS.finding(format_binary_bytes(smallest_max), grade, changes));
    }

    if let Some(bytes) = host.number("/proc/sys/net/core/wmem_max") {
        let grade = if bytes < SEND_MIN { Grade::Advice } else { Grade::Good };
        let change = Change::sysctl("net.core.wmem_max", BUFFER_MIN);
        findings.push(SEND.finding(format_binary_bytes(bytes), grade, vec![change]));
    }
}

fn check_window_scaling(host: &Host, findings: &mut Vec<Finding>) {
    const SCALING: Recommendation = Recommendation {
        name: "window scaling",
        recommended: "on",
        reason: "without window scaling, a client can transfer at most 64 KiB per round trip",
        role: Role::Root,
    };

    if let Some(scaling) = host.number("/proc/sys/net/ipv4/tcp_window_scaling") {
        let (current, grade) =
            if scaling == 0 { ("off", Grade::Warning) } else { ("on", Grade::Good) };
        findings.push(SCALING.finding(
            current,
            grade,
            vec![Change::sysctl("net.ipv4.tcp_window_scaling", 1)],
        ));
    }
}

/// Finds the cards that have a single receive queue and no packet steering.
fn check_queues(host: &Host, findings: &mut Vec<Finding>) {
    const QUEUES: Recommendation = Recommendation {
        name: "receive queues",
        recommended: "several queues, or receive packet steering (RPS)",
        reason: "a single CPU processes the incoming packets of all shards",
        role: Role::Root,
    };

    let cpus = host.cpus();
    let mut unsteered = Vec::new();
    for card in host.names("/sys/class/net") {
        let queues = host.names(&format!("/sys/class/net/{card}/queues")).into_iter();
        let rx_queues: Vec<_> = queues.filter(|queue| queue.starts_with("rx-")).collect();
        let [queue] = rx_queues.as_slice() else { continue };
        let rps_path = format!("/sys/class/net/{card}/queues/{queue}/rps_cpus");
        let is_rps_off =
            host.text(&rps_path).is_some_and(|mask| mask.chars().all(|c| "0,".contains(c)));
        // Interfaces such as loopback and bridges have no `device` entry.
        if host.has(&format!("/sys/class/net/{card}/device")) && is_rps_off {
            unsteered.push((card, rps_path));
        }
    }

    if cpus < MANY_CPUS || unsteered.is_empty() {
        return;
    }
    let (first_card, _) = &unsteered[0];
    let current = format!("{first_card} has one queue");
    let changes =
        unsteered.into_iter().map(|(_, path)| Change::file(path, cpu_mask(cpus))).collect();
    findings.push(QUEUES.finding(current, Grade::Advice, changes));
}

/// Formats the set of the first `count` CPUs as the kernel does: in hexadecimal words of 32 bits.
fn cpu_mask(count: usize) -> String {
    let mut words = vec!["ffffffff".to_owned(); count / 32];
    let rest = count % 32;
    if rest > 0 {
        words.insert(0, format!("{:x}", (1_u32 << rest) - 1));
    }
    words.join(",")
}

#[cfg(test)]
mod tests {
    use super::cpu_mask;

    #[test]
    fn cpu_masks_have_32_bit_words() {
        let masks = [1, 4, 32, 36].map(cpu_mask);
        assert_eq!(masks, ["1", "f", "ffffffff", "f,ffffffff"]);
    }
}
