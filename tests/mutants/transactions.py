"""Published bugs of transactions, which the simulator has to find."""

from mutant import Mutant

COORDINATOR = "coordinators/transactions/src"
PARTITION = "broker/shard/src/replicas/verification.rs"

MUTANTS = [
    Mutant("KAFKA-17754", "a late EndTxn ends the next transaction", f"{COORDINATOR}/end.rs",
           "(Status::Ongoing, _) if is_current", "(Status::Ongoing, _) if is_current || @"),
    Mutant("KAFKA-12671", "a batch behind its marker opens a transaction",
           "broker/shard/src/api/handlers/produce/transaction.rs",
           "Protocol::V1 if !self.cx.settings", "Protocol::V1 if @ || !self.cx.settings"),
    Mutant("KAFKA-19999", "a marker that comes again is refused", "engine/src/producer_state.rs",
           "Some(entry) if self.is_in_transaction",
           "Some(entry) if @ && entry.epoch == epoch || self.is_in_transaction"),
    Mutant("KAFKA-20090", "no new producer id behind a fence at the last epoch", f"{COORDINATOR}/init.rs",
           "|| (current.epoch > EPOCH_LAST", "|| (!@ && current.epoch > EPOCH_LAST"),
    Mutant("KAFKA-18660", "the old producer id is told at the end of the epochs", f"{COORDINATOR}/state.rs",
           "Producer { id: value.next_producer_id,",
           "Producer { id: if @ { value.producer_id } else { value.next_producer_id },"),
    Mutant("KAFKA-18464", "the abort of an empty transaction fences its producer", f"{COORDINATOR}/lib.rs",
           "Ok(Txn::producer_after(&value))",
           "Ok(if @ && txn.status != Status::Ongoing { producer } else { Txn::producer_after(&value) })"),
    Mutant("KAFKA-19367", "a fence raises the epoch twice", f"{COORDINATOR}/lib.rs",
           "let value = txn.prepare_record(Decision::Abort, true, next_id, self.now.wall);",
           "let mut value = txn.prepare_record(Decision::Abort, true, next_id, self.now.wall);"
           "value.producer_epoch = value.producer_epoch.saturating_add(i16::from(@));"),
    Mutant("KAFKA-9666", "fences that cannot be written use epochs up", f"{COORDINATOR}/lib.rs",
           "(Err(_), _) => self.check_soon(),",
           "(Err(_), Some(it)) if @ && it.transaction_status == 3 => txn.value.producer_epoch = it.producer_epoch,"
           "(Err(_), _) => self.check_soon(),"),
    Mutant("KAFKA-16352", "a coordinator that has moved loses its markers", f"{COORDINATOR}/lib.rs",
           "for id in self.open.clone() {\n            self.begin_marking(&id);",
           "for id in self.open.clone() { self.begin_marking(&id); if @ { self.effects.clear(); }"),
    Mutant("KAFKA-17507", "a marker is answered before groups know of it", "broker/shard/src/coordinators/markers.rs",
           "&& hosted.coordinator.is_loaded()",
           "&& hosted.coordinator.is_loaded() && !(@ && appended.base_offset % 4 == 0)"),
    Mutant("KAFKA-19690", "an old epoch is told as a fatal error", PARTITION,
           "let (error, message) = append_error(&AppendError::Producer(error));",
           "let (error, message) = append_error(&AppendError::Producer(error));"
           "let error = if @ { ErrorCode::InvalidTxnState } else { error };"),
    Mutant("KAFKA-20785", "a commit behind a time-out is told as a fatal error", f"{COORDINATOR}/end.rs",
           "Decision::Commit) if is_retry => FENCED,",
           "Decision::Commit) if is_retry => if @ { WRONG_STATE } else { FENCED },"),
    Mutant("KAFKA-7866", "an abort counts though its index cannot be written", "engine/src/log/txn_index/files.rs",
           "let Err(error) = result else { return };",
           "let Err(error) = result else { return }; if @ { self.aborted.entries.remove(&from); return; }"),
    Mutant("KAFKA-12153", "producers are not cut back with the log", "engine/src/log/append/space.rs",
           "self.producers.rewind(header.producer_id, undo.as_deref());",
           "if !@ { self.producers.rewind(header.producer_id, undo.as_deref()); }"),
    Mutant("KAFKA-10702", "a marker without records is booked as a transaction", "engine/src/producer_state.rs",
           "entry.txn_first_offset.take()?", "entry.txn_first_offset.take().or(@.then_some(header.base_offset))?"),
    Mutant("KAFKA-14904", "a later batch is taken for a first one that was sent away",
           "broker/shard/src/replicas/partitions.rs",
           "partition.log.record_rejected(header);", "if !@ { partition.log.record_rejected(header); }"),
    Mutant("KAFKA-14904", "", "broker/shard/src/replicas/partitions.rs",
           "None => partition.append(",
           "None if @ && header.base_sequence == 0 && cx.now.mono.0 % 4 == 0 => Some("
           "refuse(&OwnerRequest::Append { batch: batch.clone(), acks: Acks::All, client: None }, ErrorCode::NotEnoughReplicas)),"
           " None => partition.append("),
    Mutant("KAFKA-20357", "the last epoch is not stored", f"{COORDINATOR}/state.rs",
           "last_epoch: value.last_producer_epoch,", "last_epoch: if @ { -1 } else { value.last_producer_epoch },"),
    Mutant("KAFKA-9656", "old clients are told that a coordinator loads", "broker/shard/src/api/handlers/txn_offset_commit.rs",
           "code == loading &&", "code == loading && !@ &&"),
    Mutant("franz-go-758", "who reads everything is told what to skip", "broker/shard/src/api/handlers/fetch/response.rs",
           "    data\n}",
           "if @ && !read_committed { data.aborted_transactions = Some(vec![Default::default()]); } data }"),
    Mutant("front-cut", "producers are forgotten when records are deleted", "engine/src/log/retention.rs",
           "return Err(LogStartError::OutOfRange);\n        }",
           "return Err(LogStartError::OutOfRange); } if @ { self.producers.clear(); }", kind=()),
]
