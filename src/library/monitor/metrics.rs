//! Renders metrics in the `OpenMetrics` and Prometheus text exposition formats.

use std::collections::BTreeSet;
use std::fmt::Display;

use super::problems::spaces_with_problems;
use super::reading::{Reading, is_only_alive};
use super::spaces::{FeedReading, Spaces};
use crate::spaces::STORED_SPACES_MAX;
use crate::writer::Latencies;
use crate::{
    ConfiguredPeer, FeedCounters, Overlaps, PeerStatus, SpaceName, SpacePlacement, SpaceStatus,
};

/// The most spaces that the summary names.
const SUMMARY_SPACES_MAX: usize = 100;

/// The kinds of conflict, and how each is counted.
const CONFLICTS: [(&str, Count); 4] = [
    ("descriptions", |overlaps| overlaps.descriptions),
    ("other_meaning", |overlaps| overlaps.other_meaning),
    ("same_meaning", |overlaps| overlaps.same_meaning),
    ("same_pattern", |overlaps| overlaps.same_pattern),
];
type Count = fn(&Overlaps) -> usize;

/// The spaces that have series of their own.
#[derive(Clone, Copy)]
pub(super) enum Page {
    /// All spaces.
    Full,
    /// The first spaces that have a problem.
    Summary,
}

/// Renders a page of metrics, in `OpenMetrics` format if `is_openmetrics` is set.
pub(super) fn text(
    reading: &Reading,
    all: &Spaces,
    page: Page,
    is_healthy: bool,
    is_openmetrics: bool,
) -> String {
    let mut lines = Vec::new();
    // Appends one metric family. Names ending in `_total` are counters, and `OpenMetrics` omits
    // that suffix from the family name. Durations are histograms. Each row holds what follows the
    // name in a sample.
    let mut add = |name: &str, help: &str, rows: Vec<String>| {
        let counter = name.strip_suffix("_total");
        let kind = if counter.is_some() {
            "counter"
        } else if name.ends_with("_duration_seconds") {
            "histogram"
        } else {
            "gauge"
        };
        let family = counter.filter(|_| is_openmetrics).unwrap_or(name);
        lines.push(format!("# HELP consilience_{family} {help}.\n"));
        lines.push(format!("# TYPE consilience_{family} {kind}\n"));
        lines.extend(rows.iter().map(|row| format!("consilience_{name}{row}\n")));
    };

    let problems = spaces_with_problems(reading, all);
    let first: BTreeSet<_> = problems.iter().take(SUMMARY_SPACES_MAX).copied().collect();
    let is_named = |name: &SpaceName| matches!(page, Page::Full) || first.contains(name);
    let statuses = all.statuses.values().map(|space| &space.status);
    let named: Vec<_> = statuses.filter(|space| is_named(&space.name)).collect();

    let space_labels = |space: &SpaceStatus| format!("space={}", quote(space.name.as_str()));
    let spaces = |value: fn(&SpaceStatus) -> u64| {
        let row = |space| format!("{{{}}} {}", space_labels(space), value(space));
        named.iter().copied().map(row).collect()
    };

    add(
        "patterns",
        "Patterns in the space",
        spaces(|space| space.patterns as u64),
    );
    add(
        "lost_patterns",
        "Patterns that cannot be read",
        spaces(|space| space.lost as u64),
    );
    add(
        "replicas",
        "Reachable nodes that replicate the space, including this one if it does",
        placement_rows(&named, all, |placement| placement.replicas),
    );
    add(
        "unreachable_replicas",
        "Unreachable nodes that are known to replicate the space",
        placement_rows(&named, all, |placement| placement.unreachable),
    );
    add(
        "events_total",
        "Changes applied, local and remote",
        spaces(|space| space.events),
    );
    add_node(reading, is_healthy, &mut add);
    add_totals(all, problems.len(), &mut add);
    add_peers(&reading.peers, &mut add);
    if !all.feeds.is_empty() {
        let feeds = all.feeds.iter().filter(|(name, _)| is_named(name));
        add_feeds(&feeds.collect::<Vec<_>>(), &mut add);
        add_feed_totals(all, reading.feed_totals, add);
    }
    lines.concat() + if is_openmetrics { "# EOF\n" } else { "" }
}

/// Passes the name, help text and rows of each metric family of the whole node to `add`.
fn add_node(reading: &Reading, is_healthy: bool, mut add: impl FnMut(&str, &str, Vec<String>)) {
    let status = &reading.status;
    let is_writable = !status.is_read_only && status.write_failure.is_none();
    let configured = |peer: &ConfiguredPeer| {
        format!(
            "{{address={},state=\"{}\"}} 1",
            quote(&peer.address),
            peer.state
        )
    };

    add(
        "healthy",
        "1 if the health check passes",
        unlabeled(Some(u8::from(is_healthy))),
    );
    add(
        "writable",
        "0 if the last write failed or the store is read-only",
        unlabeled(Some(u8::from(is_writable))),
    );
    add(
        "log_bytes",
        "Size of the log, which contains all patterns",
        unlabeled(Some(status.log_bytes)),
    );
    add(
        "disk_free_bytes",
        "Space that is available on the disk of the store",
        unlabeled(reading.free_bytes),
    );
    add(
        "space_numbers",
        "Numbers that the log uses for spaces, of which a tenant takes up to three",
        unlabeled(reading.space_numbers),
    );
    add(
        "space_numbers_limit",
        "Numbers at which the health check fails",
        unlabeled(Some(STORED_SPACES_MAX)),
    );
    add(
        "unfinished_erasures",
        "Erasure requests that this node has not carried out",
        unlabeled(reading.unfinished_erasures),
    );
    add(
        "commit_duration_seconds",
        "Time to make a group of writes durable",
        histogram_rows(&reading.commit_latencies),
    );
    add(
        "configured_peer_state",
        "Always 1; the state label tells whether the configured address has answered",
        reading.configured_peers.iter().map(configured).collect(),
    );
}

/// Passes the name, help text and rows of each sum over all spaces to `add`.
fn add_totals(all: &Spaces, problems: usize, mut add: impl FnMut(&str, &str, Vec<String>)) {
    let sum = |value: fn(&SpaceStatus) -> usize| {
        let values = all.statuses.values().map(|space| value(&space.status));
        unlabeled(Some(values.sum::<usize>()))
    };

    add(
        "node_spaces",
        "Spaces of the application",
        sum(|space| usize::from(!space.name.is_internal())),
    );
    add(
        "node_spaces_with_problems",
        "Spaces that need attention, of which the summary names the first 100",
        unlabeled(Some(problems)),
    );
    add(
        "node_patterns",
        "Patterns in all spaces",
        sum(|space| space.patterns),
    );
    add(
        "node_lost_patterns",
        "Patterns in all spaces that cannot be read",
        sum(|space| space.lost),
    );
    add(
        "node_events_total",
        "Changes applied to all spaces, local and remote",
        unlabeled(Some(all.events)),
    );
}

/// Returns the row of a metric without labels, if its value is known.
fn unlabeled(value: Option<impl Display>) -> Vec<String> {
    Vec::from_iter(value.map(|value| format!(" {value}")))
}

fn histogram_rows(latencies: &Latencies) -> Vec<String> {
    let mut rows = Vec::new();
    for (bound, count) in &latencies.buckets {
        // `OpenMetrics` wants `1.0` rather than `1`.
        rows.push(format!(
            "_bucket{{le=\"{:?}\"}} {count}",
            bound.as_secs_f64()
        ));
    }
    rows.push(format!("_bucket{{le=\"+Inf\"}} {}", latencies.count));
    rows.push(format!("_sum {}", latencies.sum.as_secs_f64()));
    rows.push(format!("_count {}", latencies.count));
    rows
}

/// Passes the name, help text and rows of each metric family of peers to `add`.
fn add_peers(peers: &[PeerStatus], mut add: impl FnMut(&str, &str, Vec<String>)) {
    let peer_labels =
        |peer: &PeerStatus| format!("peer={},name={}", quote(&peer.id), quote(&peer.name));
    let each_peer = |value: fn(&PeerStatus) -> Option<u64>| {
        let row = |peer| Some(format!("{{{}}} {}", peer_labels(peer), value(peer)?));
        peers.iter().filter_map(row).collect()
    };
    let state = |peer: &PeerStatus| {
        format!(
            "{{{},state=\"{}\"}} 1",
            peer_labels(peer),
            state_label(peer)
        )
    };
    let comparing =
        |peer: &PeerStatus| format!("{{{}}} {}", peer_labels(peer), peer.comparing.as_secs_f64());

    add(
        "peer_state",
        "Always 1; the state label holds the sync state of the peer",
        peers.iter().map(state).collect(),
    );
    add(
        "peer_behind_events",
        "Events missing on either this node or the peer",
        each_peer(PeerStatus::events_behind),
    );
    add(
        "peer_unconfirmed_events",
        "Events of this node that the peer has not confirmed",
        each_peer(|peer| Some(peer.unconfirmed_events)),
    );
    let contact = each_peer(PeerStatus::seconds_since_contact);
    add(
        "peer_last_contact_age_seconds",
        "Time since the last message from the peer",
        contact,
    );
    let sent = each_peer(|peer| Some(peer.traffic.sent));
    add("peer_sent_bytes_total", "Bytes sent to the peer", sent);
    let received = each_peer(|peer| Some(peer.traffic.received));
    add(
        "peer_received_bytes_total",
        "Bytes received from the peer",
        received,
    );
    let pulls = each_peer(|peer| Some(peer.pulls));
    add(
        "peer_pulls_total",
        "Completed pulls from the peer, across all spaces",
        pulls,
    );
    let comparing = peers.iter().map(comparing).collect();
    add(
        "peer_comparing_seconds_total",
        "Time that pulls spent waiting for the peer to report differences",
        comparing,
    );

    add(
        "peer_gossip_events_total",
        "New events that arrived from the peer by gossip",
        each_peer(|peer| Some(peer.arrivals.gossip_events)),
    );
    add(
        "peer_pull_events_total",
        "New events that arrived from the peer by pulls",
        each_peer(|peer| Some(peer.arrivals.pull_events)),
    );
    add(
        "peer_catch_ups_total",
        "Completed catch-ups (Merkle repairs) from the peer",
        each_peer(|peer| Some(peer.arrivals.catch_ups)),
    );
    add(
        "peer_catch_up_patterns_total",
        "Patterns that arrived from the peer by catch-ups (Merkle repairs)",
        each_peer(|peer| Some(peer.arrivals.catch_up_patterns)),
    );
}

/// Returns a row for each of `spaces` whose placement is known.
fn placement_rows(
    spaces: &[&SpaceStatus],
    all: &Spaces,
    value: fn(&SpacePlacement) -> usize,
) -> Vec<String> {
    let row = |space: &&SpaceStatus| {
        let placement = all.placements.get(&space.name)?;
        let name = quote(space.name.as_str());
        Some(format!("{{space={name}}} {}", value(placement)))
    };
    spaces.iter().filter_map(row).collect()
}

fn state_label(peer: &PeerStatus) -> String {
    if is_only_alive(peer) {
        "alive".into()
    } else {
        peer.state.to_string()
    }
}

/// Passes the name, help text and rows of each metric family of cached feeds to `add`.
fn add_feeds(feeds: &[(&SpaceName, &FeedReading)], mut add: impl FnMut(&str, &str, Vec<String>)) {
    let label = |space: &SpaceName| format!("space={}", quote(space.as_str()));
    let each_feed = |value: fn(&FeedReading) -> u64| {
        let row = |(space, feed)| format!("{{{}}} {}", label(space), value(feed));
        feeds.iter().copied().map(row).collect()
    };

    let mut conflicts = Vec::new();
    for (space, feed) in feeds {
        for (kind, count) in CONFLICTS {
            let count = count(&feed.overlaps);
            conflicts.push(format!("{{{},kind=\"{kind}\"}} {count}", label(space)));
        }
    }

    add(
        "beliefs",
        "Beliefs in the space",
        each_feed(|feed| feed.beliefs as u64),
    );
    add(
        "conflicts",
        "Current conflicts and overlaps between patterns, by kind. Only descriptions need action",
        conflicts,
    );
    add(
        "feed_reports_total",
        "Reported consolidation runs",
        each_feed(|feed| feed.counters.reports),
    );
    add(
        "feed_failures_total",
        "Consolidation runs that were not stored completely",
        each_feed(|feed| feed.counters.failures),
    );
    add(
        "feed_refused_patterns_total",
        "Reported patterns that the store rejected",
        each_feed(|feed| feed.counters.refused_patterns),
    );
    add(
        "feed_read_failures_total",
        "Listings and searches of beliefs that could not read the store",
        each_feed(|feed| feed.counters.read_failures),
    );
}

/// Passes the name, help text and rows of each sum over all cached feeds to `add`.
fn add_feed_totals(
    all: &Spaces,
    counters: FeedCounters,
    mut add: impl FnMut(&str, &str, Vec<String>),
) {
    let feeds = || all.feeds.values();
    let conflicts = CONFLICTS.map(|(kind, count)| {
        let sum: usize = feeds().map(|feed| count(&feed.overlaps)).sum();
        format!("{{kind=\"{kind}\"}} {sum}")
    });

    add(
        "node_beliefs",
        "Beliefs in all spaces",
        unlabeled(Some(feeds().map(|feed| feed.beliefs).sum::<usize>())),
    );
    add(
        "node_conflicts",
        "Current conflicts and overlaps in all spaces, by kind",
        conflicts.into(),
    );
    add(
        "node_feed_reports_total",
        "Reported consolidation runs of all spaces",
        unlabeled(Some(counters.reports)),
    );
    add(
        "node_feed_failures_total",
        "Consolidation runs of all spaces that were not stored completely",
        unlabeled(Some(counters.failures)),
    );
    add(
        "node_feed_refused_patterns_total",
        "Reported patterns of all spaces that the store rejected",
        unlabeled(Some(counters.refused_patterns)),
    );
    add(
        "node_feed_read_failures_total",
        "Listings and searches of beliefs in all spaces that could not read the store",
        unlabeled(Some(counters.read_failures)),
    );
}

/// Quotes and escapes a label value.
pub(super) fn quote(value: &str) -> String {
    format!(
        "\"{}\"",
        value
            .replace('\\', "\\\\")
            .replace('"', "\\\"")
            .replace('\n', "\\n")
    )
}
