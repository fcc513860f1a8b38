//! The mirror, the clients of its source, and both kinds of promotion.

use millrace_mirror::protocol::{Action, Request, Response, Status};
use millrace_mirror::{Mirror, Settings, SourceSecurity, State};
use millrace_replication::ResourceType;

use super::admin::{common_settings, policy_settings};
use super::groups::{self, Group, Protocol};
use super::ledger::Policy;
use super::producer::Producers;
use super::site::{Side, Site};
use super::{Checked, MIRRORED, Run};
use crate::cluster::node::{Node, PORT};
use crate::cluster::script::Script as _;
use crate::cluster::terms::Control;
use crate::cluster::{Parameters, Plant, SECOND};

/// The clients of the source. The group moves to the main cluster with the promotion.
pub(super) struct Source {
    producers: Producers,
    group: Group,
    settings: Settings,
}

impl Source {
    /// Adds the source's node to the site.
    pub(super) fn new(site: &mut Site) -> Self {
        let terms = Parameters { control: Control::First, ..site.cluster.terms };
        let mut node = Node::new(site.node_count(), terms, site.rng().word(), site.is_traced());
        node.world.coarsen();

        let settings = Settings {
            sync_interval_ms: 400,
            replication_factor: i16::try_from(site.node_count()).ok(),
            ..Settings::new(vec![format!("{}:{PORT}", node.host)], MIRRORED.to_owned())
        };
        site.cluster.nodes.push(node);
        Self {
            producers: Producers::new(Side::Source),
            group: Group::new(Protocol::Manual),
            settings,
        }
    }
}

impl Run {
    /// Creates a topic in the source cluster and mirrors it, if the run has a source.
    pub(super) fn create_mirror(&mut self) -> Checked {
        let Self { site, source: Some(source), .. } = self else { return Ok(()) };
        let policy = [Policy::Local, Policy::Tiered, Policy::Compacted][site.rng().index(3)];
        self.ledger.add_topic(MIRRORED, policy);

        // The source has no store, so only the copy can be tiered.
        let mut settings = common_settings(site.node_count()).to_vec();
        if policy == Policy::Tiered {
            settings.extend(policy_settings(policy, site.rng()));
            site.create_topic(Side::Source, MIRRORED, Policy::Local)?;
        } else {
            site.create_topic(Side::Source, MIRRORED, policy)?;
        }

        site.mirror(Action::Create(source.settings.clone(), SourceSecurity::default()))?;
        site.wait("the mirror creates its topic", |site| {
            site.cluster.image().topic(MIRRORED).is_some()
        })?;
        site.configure(ResourceType::Topic, MIRRORED, &settings)
    }

    pub(super) fn work_at_source(&mut self) -> Checked {
        let Self { site, ledger, source: Some(source), .. } = self else { return Ok(()) };
        source.producers.write(site, ledger, &[MIRRORED])?;

        let positions = groups::poll(site, Side::Source, ledger, &[MIRRORED])?;
        source.group.consume(site, Side::Source, ledger, &positions)
    }

    /// Waits until the mirror has all records. No step may lose any while the source exists.
    pub(super) fn await_mirror(&mut self) -> Checked {
        if self.source.is_none() {
            return Ok(());
        }

        let end = self.site.latest_offset(Side::Source, MIRRORED)?;
        let result = self.site.until("the mirror catches up", |site| {
            Ok((site.latest_offset(Side::Main, MIRRORED)? >= end).then_some(()))
        });
        result.map_err(|violation| format!("{violation}: {:?}", self.site.mirror(Action::Describe)))
    }

    /// Repeats what the operator had done to the mirror, after a step that has lost metadata.
    pub(super) fn repair_mirror(&mut self) -> Checked {
        if let Some(source) = &self.source {
            self.ledger.expect_recovery(MIRRORED);
            let credentials = Some(SourceSecurity::default());
            self.site.mirror(Action::Alter(source.settings.clone(), credentials))?;
        } else if self.site.is_mirroring() {
            self.report_uncopied_records()?;
            self.site.promote(Action::ForcePromote)?;
        }
        Ok(())
    }

    pub(super) fn promote(&mut self) -> Checked {
        self.maybe_disconnect_source();
        self.work()?;
        self.site.maybe_inject_fault();

        let is_hasty = self.site.has_plant(Plant::HastyPromotion);
        self.site.promote(if is_hasty { Action::ForcePromote } else { Action::Promote })?;
        let group = self.retire_source();
        self.groups.push(group);
        Ok(())
    }

    /// Promotes the mirror without its source, and moves the source's group to the main cluster.
    pub(super) fn force_promote(&mut self) -> Checked {
        self.maybe_disconnect_source();
        self.work()?;
        if let Some(source) = &mut self.source
            && self.site.rng().chance_per_mille(400)
        {
            source.producers.abandon_transaction(&mut self.site, &mut self.ledger, &[MIRRORED])?;
        }

        let mut group = self.retire_source();
        self.report_uncopied_records()?;
        self.site.maybe_inject_fault();
        self.site.promote(Action::ForcePromote)?;

        group.restart(&mut self.site)?;
        self.groups.push(group);
        Ok(())
    }

    /// Permits the loss that the mirror's status shows before a forced promotion.
    fn report_uncopied_records(&mut self) -> Checked {
        let statuses = self.site.mirror(Action::Describe)?;
        let partition = statuses.first().and_then(|status| status.partitions.first());
        let (_, _, progress) = partition.ok_or("the mirror's status lacks its partition")?;
        self.site.trace(format_args!("the mirror reports {progress:?}"));

        // A forced promotion aborts a partly copied transaction, so its copied records go too.
        let first_lost = if progress.in_transaction {
            self.ledger.transaction_before(MIRRORED, progress.end).unwrap_or(progress.end)
        } else {
            progress.end
        };
        self.ledger.report_loss(MIRRORED, first_lost);
        Ok(())
    }

    /// Sometimes holds back the source's responses, so that the mirror lags.
    fn maybe_disconnect_source(&mut self) {
        if self.rng().chance_per_mille(500) {
            let until = self.site.cluster.now + self.rng().below(2 * SECOND);
            let source = self.site.node_count();
            for node in 0..source {
                self.site.cluster.network.partition(source, node, until);
            }
        }
    }

    /// Ends the source for good, and returns its group.
    fn retire_source(&mut self) -> Group {
        let index = self.site.node_count();
        self.site.cluster.nodes[index].kill(u64::MAX);
        self.source.take().expect("only a mirror is promoted").group
    }
}

impl Site {
    pub(super) fn is_mirroring(&self) -> bool {
        Mirror::all(self.cluster.image()).any(|mirror| mirror.state != State::Promoted)
    }

    fn promote(&mut self, action: Action) -> Checked {
        self.mirror(action)?;
        let result = self.wait("the mirror is promoted", |site| !site.is_mirroring());
        result.map_err(|violation| format!("{violation}: {:?}", self.mirror(Action::Describe)))
    }

    /// Sends the request of a `millrace mirror` command until it succeeds.
    fn mirror(&mut self, action: Action) -> Checked<Vec<Status>> {
        let request = Request { name: "sim".to_owned(), action }.encode();
        let response = self.retry(Side::Main.leader(MIRRORED), &request, 2, |response| {
            if let Response::Failed(code, _) = Response::decode(response) { code } else { 0 }
        })?;

        let Response::Described(statuses) = Response::decode(&response) else {
            return Ok(Vec::new());
        };
        Ok(statuses)
    }
}
