"""Keeps the import paths of released versions working after modules and names have moved.

Importing an old module name returns the module object of its new location, so both names share all state. A name that
has left its module is looked up in its new home when it is first accessed. A module that has kept its path
gets its old names back when it is imported, and its classes their old attributes. All paths are relative to ``atoll``.
"""

from __future__ import annotations

import importlib
import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from operator import attrgetter
from types import ModuleType

MODULES = {
    "node.runtime.auditing.replay_trainer": "node.runtime.auditing.model_prober",
    "node.runtime.fetching.replay_feed": "node.runtime.fetching.audit_feed",
    "protocol.audit.replay": "protocol.audit.spot_check",
    "protocol.audit.scores": "protocol.audit.findings",
    "protocol.audit.trainer": "protocol.audit.prober",
    "bootstrap.disk_watch": "bootstrap.duties.disk",
    "bootstrap.relay": "bootstrap.duties.relay",
    "bootstrap.stages": "bootstrap.chains",
    "bootstrap.traffic": "bootstrap.duties.traffic",
    "bootstrap.watch": "bootstrap.duties.page",
    "node.anchor": "node.organiser.anchor",
    "node.anchor_cli": "node.commands.anchor",
    "node.cgroup": "protocol.base.host_limits",
    "node.channel": "node.islands.trainer.channel",
    "node.checkpoint": "node.models.export",
    "node.cli": "node.commands.app",
    "node.codecs_torch": "node.islands.encoding.codecs_torch",
    "node.columns": "node.monitor.terminal",
    "node.commands.arguments": "node.commands.options.arguments",
    "node.commands.cap_options": "options",
    "node.commands.counts": "node.commands.options.counts",
    "node.commands.declarations": "node.commands.options.declarations",
    "node.commands.device_options": "node.commands.options.device_options",
    "node.commands.help": "node.commands.options.help",
    "node.commands.inherited": "node.commands.options.inherited",
    "node.commands.lenient": "node.commands.options.lenient",
    "node.commands.model_options": "node.commands.options.model_options",
    "node.commands.setting_options": "node.commands.options.setting_options",
    "node.commands.stage_options": "node.commands.options.stage_options",
    "node.commands.watch_options": "node.commands.options.watch_options",
    "node.commands.world_options": "node.commands.options.world_options",
    "node.config": "node.models.config",
    "node.console": "node.monitor.console",
    "node.contributions": "node.runtime.contribution_log",
    "node.cores": "protocol.base.host_limits",
    "node.daemon": "node.runtime.daemon",
    "node.data.columns": "node.data.formats.columns",
    "node.data.conversations": "node.data.formats.conversations",
    "node.data.documents": "node.data.formats.documents",
    "node.data.examples": "node.data.formats.examples",
    "node.data.packing": "node.data.tokens.packing",
    "node.data.rendering": "node.data.tokens.rendering",
    "node.data.report": "node.data.formats.report",
    "node.data.rows": "node.data.formats.rows",
    "node.data.saved": "node.data.formats.saved",
    "node.data.shortcuts": "node.data.estimation",
    "node.data.shortcuts.estimate": "node.data.estimation.estimate",
    "node.data.shortcuts.memory": "node.data.row_cache",
    "node.data.shortcuts.sampling": "node.data.estimation.sampling",
    "node.data.spreading": "node.data.mixing",
    "node.data.spreading.advice": "node.data.mixing.advice",
    "node.data.spreading.interleaving": "node.data.mixing.interleaving",
    "node.data.spreading.traffic": "node.data.mixing.traffic",
    "node.data.spreading.validation": "node.data.mixing.validation",
    "node.data.streams": "node.data.formats.streams",
    "node.data.template_worker": "node.data.tokens.template_worker",
    "node.data.templates": "node.data.tokens.templates",
    "node.data.token_files": "node.data.formats.token_files",
    "node.data.tokenizer": "node.data.tokens.tokenizer",
    "node.device_replica": "node.islands.encoding.device_replica",
    "node.encoder": "node.islands.encoding.device_encoder",
    "node.evaluate": "node.training.evaluate",
    "node.events": "node.monitor.events",
    "node.generate": "node.training.generate",
    "node.islands.activations": "node.islands.encoding.activations",
    "node.islands.channel": "node.islands.trainer.channel",
    "node.islands.child": "node.islands.trainer.child",
    "node.islands.codecs_torch": "node.islands.encoding.codecs_torch",
    "node.islands.device_encoder": "node.islands.encoding.device_encoder",
    "node.islands.device_replica": "node.islands.encoding.device_replica",
    "node.islands.exits": "protocol.base.child_process",
    "node.islands.fitted": "node.islands.trainer.fitted",
    "node.islands.lease_gate": "node.islands.trainer.lease_gate",
    "node.islands.leases": "node.islands.trainer.leases",
    "node.islands.local_ranks": "node.islands.ranks.local_ranks",
    "node.islands.member": "node.islands.ranks.member",
    "node.islands.pinned_memory": "node.islands.encoding.pinned_memory",
    "node.islands.rank": "node.islands.ranks.rank",
    "node.islands.rank_main": "node.islands.ranks.rank_main",
    "node.islands.rendezvous": "node.islands.ranks.rendezvous",
    "node.islands.selftest": "node.islands.encoding.selftest",
    "node.islands.sparse_torch": "node.islands.encoding.sparse_torch",
    "node.islands.stage_channel": "node.islands.trainer.stage_channel",
    "node.islands.stage_child": "node.islands.trainer.child",
    "node.islands.supervisor": "node.islands.trainer.supervisor",
    "node.islands.watchdog": "node.islands.trainer.watchdog",
    "node.islands.world": "node.islands.ranks.world",
    "node.islands.world_options": "node.islands.ranks.world_options",
    "node.lasting": "node.monitor.terminal",
    "node.learner": "node.training.learner",
    "node.lone": "node.monitor.solo_commits",
    "node.looking": "node.monitor.join_diagnostics",
    "node.manifest_cli": "node.commands.manifest",
    "node.microbatch": "node.training.microbatch",
    "node.model": "node.models.transformer",
    "node.models.balancing": "node.models.huggingface.balancing",
    "node.models.hf": "node.models.huggingface.hf",
    "node.models.hf_loading": "node.models.huggingface.hf_loading",
    "node.models.hf_network": "node.models.huggingface.hf_network",
    "node.models.hf_saving": "node.models.huggingface.hf_saving",
    "node.models.hub": "node.hub.access",
    "node.models.login": "node.hub.login",
    "node.models.lora": "node.models.huggingface.lora",
    "node.models.multimodal": "node.models.huggingface.multimodal",
    "node.models.pretrained": "node.models.huggingface.pretrained",
    "node.models.proxy": "node.hub.proxy",
    "node.monitor.clipping": "node.monitor.status",
    "node.monitor.conversation": "node.commands.conversation",
    "node.names": "node.runtime.names",
    "node.ngram": "node.training.ngram",
    "node.optim": "node.training.optim",
    "node.optim8bit": "node.training.optim8bit",
    "node.options": "node.runtime.options",
    "node.organiser.bans": "node.organiser.steering.bans",
    "node.organiser.base_choice": "protocol.phases.base_choice",
    "node.organiser.changes": "node.organiser.steering.changes",
    "node.organiser.data_checks": "node.organiser.drafts.data_checks",
    "node.organiser.data_handover": "node.organiser.steering.data_handover",
    "node.organiser.flags": "node.organiser.drafts.flags",
    "node.organiser.hub_upload": "node.organiser.exports.hub_upload",
    "node.organiser.manifest_defaults": "node.organiser.drafts.manifest_defaults",
    "node.organiser.manifest_draft": "node.organiser.drafts.manifest_draft",
    "node.organiser.manifest_edit": "node.organiser.drafts.manifest_edit",
    "node.organiser.manifest_preview": "node.organiser.drafts.manifest_preview",
    "node.organiser.manifest_verify": "node.organiser.drafts.manifest_verify",
    "node.organiser.model_card": "node.organiser.exports.model_card",
    "node.organiser.model_choice": "node.organiser.drafts.model_choice",
    "node.organiser.model_continued": "node.organiser.drafts.model_continued",
    "node.organiser.model_export": "node.organiser.exports.model_export",
    "node.organiser.model_pins": "node.organiser.drafts.model_pins",
    "node.organiser.proposal": "node.organiser.steering.proposal",
    "node.organiser.protection": "node.organiser.drafts.protection",
    "node.organiser.run_settings": "node.organiser.drafts.run_settings",
    "node.organiser.saved_weights": "node.organiser.exports.saved_weights",
    "node.organiser.scaling": "node.organiser.drafts.scaling",
    "node.organiser.settings": "node.organiser.drafts.settings",
    "node.organiser.spellings": "node.organiser.drafts.spellings",
    "node.organiser.stage_drafts": "node.organiser.drafts.stage_drafts",
    "node.organiser.stage_weights": "node.organiser.exports.saved_weights",
    "node.organiser.state_folders": "node.organiser.exports.state_folders",
    "node.organiser.steering.attested": "protocol.phases.attested",
    "node.organiser.steering.base_choice": "protocol.phases.base_choice",
    "node.organiser.steering.pause_finder": "protocol.phases.pause_finder",
    "node.organiser.unused_settings": "node.organiser.drafts.unused_settings",
    "node.pinned": "node.islands.encoding.pinned_memory",
    "node.precision": "node.training.device",
    "node.prepare": "node.runtime.checks.preflight",
    "node.presets": "node.models.presets",
    "node.run_defaults": "node.organiser.drafts.manifest_draft",
    "node.runtime.benchmark": "node.runtime.checks.benchmark",
    "node.runtime.box_channel": "node.runtime.stages.box_channel",
    "node.runtime.box_node": "node.runtime.stages.box_node",
    "node.runtime.data_feed": "node.runtime.fetching.data_feed",
    "node.runtime.data_sharing": "node.runtime.fetching.data_sharing",
    "node.runtime.data_worker": "node.runtime.fetching.data_worker",
    "node.runtime.device_survey": "node.islands.device_survey",
    "node.runtime.doctor": "node.runtime.checks.doctor",
    "node.runtime.download_progress": "node.runtime.fetching.download_progress",
    "node.runtime.follower": "node.runtime.model_follower",
    "node.runtime.following": "node.runtime.session_phases",
    "node.runtime.model_download": "node.runtime.fetching.model_download",
    "node.runtime.model_jobs.hub_access": "node.hub.writing",
    "node.runtime.model_jobs.hub_history": "node.hub.history",
    "node.runtime.model_jobs.repository": "node.hub.repository",
    "node.runtime.peer_checks": "node.runtime.duties.unreachable",
    "node.runtime.peer_files": "node.runtime.checks.peer_files",
    "node.runtime.preflight": "node.runtime.checks.preflight",
    "node.runtime.progress": "node.runtime.duties.progress",
    "node.runtime.resources": "node.runtime.checks.resources",
    "node.runtime.stage_box": "node.runtime.stages.stage_box",
    "node.runtime.stage_download": "node.runtime.remote_weights",
    "node.runtime.stage_follower": "node.runtime.model_follower",
    "node.runtime.stage_node": "node.runtime.stages.stage_node",
    "node.runtime.stage_session": "node.runtime.session",
    "node.runtime.stay_awake": "node.runtime.duties.stay_awake",
    "node.session": "node.runtime.session",
    "node.sharedmem": "node.islands.shared_memory",
    "node.sparse_torch": "node.islands.encoding.sparse_torch",
    "node.specs": "node.models.tensor_specs",
    "node.status": "node.monitor.status",
    "node.trainer": "node.islands.process_island",
    "node.watchdog": "node.islands.trainer.watchdog",
    "node.worker": "node.islands.trainer.child",
    "protocol.acquaintances": "protocol.libp2p.peers.address_book",
    "protocol.address": "protocol.wire.address",
    "protocol.allowance": "protocol.libp2p.dht.rate_limit",
    "protocol.anchor": "protocol.wire.anchor",
    "protocol.anchoring": "protocol.sync.anchor_gossip",
    "protocol.applying": "protocol.engine.commits.apply_commit",
    "protocol.averaged": "protocol.rules.averaged_chunk",
    "protocol.averaging.empty_averages": "protocol.averaging.agreement.empty_averages",
    "protocol.averaging.free_riding": "protocol.averaging.inspection.free_riding",
    "protocol.averaging.gathering": "protocol.averaging.agreement.gathering",
    "protocol.averaging.magnitudes": "protocol.averaging.inspection.magnitudes",
    "protocol.averaging.reassignment": "protocol.averaging.reducing.reassignment",
    "protocol.averaging.voting": "protocol.averaging.agreement.voting",
    "protocol.base.installation": "installation",
    "protocol.calling": "protocol.averaging.roster_builder",
    "protocol.candidates": "protocol.rules.leader_order",
    "protocol.canonical": "protocol.base.canonical_json",
    "protocol.catching_up": "protocol.engine.catch_up",
    "protocol.checkpoints": "protocol.storage.checkpoints",
    "protocol.clock": "protocol.membership.clock_skew",
    "protocol.commitlog": "protocol.storage.commit_log",
    "protocol.commits": "protocol.rules.commits",
    "protocol.contribution": "protocol.averaging.contribution",
    "protocol.control": "protocol.wire.control_messages",
    "protocol.coordinating": "protocol.engine.matchmaking.coordinator",
    "protocol.core": "protocol.engine.shared.context",
    "protocol.deadline": "protocol.rules.deadline",
    "protocol.descriptors": "protocol.base.process_limits",
    "protocol.dhtcalls": "protocol.libp2p.dht.rpc",
    "protocol.dhtrecords": "protocol.libp2p.dht.storage",
    "protocol.dhtwire": "protocol.libp2p.dht.messages",
    "protocol.dialback": "protocol.libp2p.nat.dialback",
    "protocol.digest": "protocol.base.digest",
    "protocol.directory": "protocol.membership.directory",
    "protocol.disk": "protocol.base.disk",
    "protocol.downloads": "protocol.storage.partial_checkpoints",
    "protocol.encoder": "protocol.averaging.device_encoder",
    "protocol.ends": "protocol.engine.commits.recent_commits",
    "protocol.engagement": "protocol.engine.trigger.call_state",
    "protocol.engine.advice": "protocol.engine.shared",
    "protocol.engine.advice.uncounted_work": "protocol.engine.shared.uncounted_work",
    "protocol.engine.advice.waiting": "protocol.engine.trigger.waiting_advice",
    "protocol.engine.apply_commit": "protocol.engine.commits.apply_commit",
    "protocol.engine.call_state": "protocol.engine.trigger.call_state",
    "protocol.engine.commit_inbox": "protocol.engine.commits.commit_inbox",
    "protocol.engine.conduct": "protocol.engine.shared",
    "protocol.engine.conduct.penalties": "protocol.engine.shared.penalties",
    "protocol.engine.conduct.roster_review": "protocol.engine.trigger.roster_review",
    "protocol.engine.context": "protocol.engine.shared.context",
    "protocol.engine.coordinator": "protocol.engine.matchmaking.coordinator",
    "protocol.engine.head_tracker": "protocol.engine.heads.head_tracker",
    "protocol.engine.helping": "protocol.engine.rounds.helping",
    "protocol.engine.island_control": "protocol.engine.training.island_control",
    "protocol.engine.island_update": "protocol.engine.training.island_update",
    "protocol.engine.leader_election": "protocol.engine.trigger.leader_election",
    "protocol.engine.link_report": "protocol.engine.shared.link_report",
    "protocol.engine.member": "protocol.engine.matchmaking.member",
    "protocol.engine.past_rosters": "protocol.engine.shared.past_rosters",
    "protocol.engine.peer_parts": "protocol.engine",
    "protocol.engine.peer_parts.main_loop": "protocol.engine.main_loop",
    "protocol.engine.peer_parts.message_router": "protocol.engine.message_router",
    "protocol.engine.peer_parts.plan_download": "protocol.engine.plan_download",
    "protocol.engine.peer_parts.round_routing": "protocol.engine.rounds.round_routing",
    "protocol.engine.peer_parts.run_end": "protocol.engine.run_end",
    "protocol.engine.peer_progress": "protocol.engine.trigger.peer_progress",
    "protocol.engine.progress_reporter": "protocol.engine.trigger.progress_reporter",
    "protocol.engine.recent_commits": "protocol.engine.commits.recent_commits",
    "protocol.engine.restore_state": "protocol.engine.state.restore_state",
    "protocol.engine.round_runner": "protocol.engine.rounds.round_runner",
    "protocol.engine.round_trigger": "protocol.engine.trigger.round_trigger",
    "protocol.engine.save_checkpoint": "protocol.engine.state.save_checkpoint",
    "protocol.engine.save_progress": "protocol.engine.state.save_progress",
    "protocol.engine.split_watch": "protocol.engine.heads.split_watch",
    "protocol.engine.trigger.lease_rounds": "protocol.engine.trigger.who_calls",
    "protocol.entering": "protocol.engine.matchmaking.member",
    "protocol.errors": "protocol.base.errors",
    "protocol.eventlog": "protocol.base.event_log",
    "protocol.explain": "protocol.base.validation_errors",
    "protocol.fetch": "protocol.sync.fetcher",
    "protocol.flights": "protocol.averaging.in_flight",
    "protocol.forks": "protocol.sync.forks",
    "protocol.fragments": "protocol.diloco.fragments",
    "protocol.frames": "protocol.libp2p.streams.frames",
    "protocol.handing_over": "protocol.engine.training.island_update",
    "protocol.heads": "protocol.engine.heads.head_tracker",
    "protocol.hivemind_dht": "protocol.libp2p.dht.node",
    "protocol.hivemind_import": "protocol.libp2p.daemon.hivemind_import",
    "protocol.hivemind_transport": "protocol.libp2p.transport",
    "protocol.holdups": "protocol.base.stall_detector",
    "protocol.identity": "protocol.wire.identity",
    "protocol.incoming": "protocol.engine.commits.commit_inbox",
    "protocol.interfaces": "protocol.libp2p.nat.interfaces",
    "protocol.island": "protocol.averaging.island",
    "protocol.keeping": "protocol.engine.state.save_progress",
    "protocol.kernels": "protocol.codecs.kernels",
    "protocol.kernels_numba": "protocol.codecs.kernels_numba",
    "protocol.kernels_numpy": "protocol.codecs.kernels_numpy",
    "protocol.layout": "protocol.diloco.layout",
    "protocol.libp2p.address_book": "protocol.libp2p.peers.address_book",
    "protocol.libp2p.circuits": "protocol.libp2p.nat.circuits",
    "protocol.libp2p.diagnosis": "protocol.libp2p.peers.diagnosis",
    "protocol.libp2p.dialback": "protocol.libp2p.nat.dialback",
    "protocol.libp2p.discovery": "protocol.libp2p.peers.discovery",
    "protocol.libp2p.frames": "protocol.libp2p.streams.frames",
    "protocol.libp2p.hivemind_import": "protocol.libp2p.daemon.hivemind_import",
    "protocol.libp2p.hole_punch": "protocol.libp2p.nat.hole_punch",
    "protocol.libp2p.interfaces": "protocol.libp2p.nat.interfaces",
    "protocol.libp2p.liveness": "protocol.libp2p.peers.liveness",
    "protocol.libp2p.p2pd": "protocol.libp2p.daemon.p2pd",
    "protocol.libp2p.peer_cache": "protocol.libp2p.peers.peer_cache",
    "protocol.libp2p.pipes": "protocol.libp2p.streams.pipes",
    "protocol.libp2p.ports": "protocol.libp2p.daemon.ports",
    "protocol.libp2p.rate_options": "protocol.libp2p.streams.rate_options",
    "protocol.libp2p.reachability": "protocol.libp2p.nat.reachability",
    "protocol.libp2p.relay": "protocol.libp2p.nat.relay",
    "protocol.libp2p.run_handshake": "protocol.libp2p.peers.run_handshake",
    "protocol.libp2p.segments": "protocol.libp2p.streams.segments",
    "protocol.libp2p.shaping": "protocol.libp2p.streams.shaping",
    "protocol.libp2p.supervisor": "protocol.libp2p.daemon.supervisor",
    "protocol.libp2p.tcp_probe": "protocol.libp2p.peers.tcp_probe",
    "protocol.lineage": "protocol.storage.anchor_proofs",
    "protocol.lowrank": "protocol.diloco.lowrank",
    "protocol.malloc": "protocol.base.process_limits",
    "protocol.manifest": "protocol.rules.manifest",
    "protocol.merging": "protocol.diloco.merging",
    "protocol.messages": "protocol.wire.messages",
    "protocol.messenger": "protocol.membership.messenger",
    "protocol.nodetable": "protocol.libp2p.dht.routing",
    "protocol.on_demand": "protocol.libp2p.daemon.hivemind_import",
    "protocol.outer": "protocol.diloco.outer_step",
    "protocol.overlap": "protocol.diloco.overlap",
    "protocol.p2pd": "protocol.libp2p.daemon.p2pd",
    "protocol.parts": "protocol.rules.load_balancing",
    "protocol.peer": "protocol.engine.peer",
    "protocol.peerbook": "protocol.libp2p.peers.peer_cache",
    "protocol.pipes": "protocol.libp2p.streams.pipes",
    "protocol.places": "protocol.rules.round_slots",
    "protocol.ports": "protocol.libp2p.daemon.ports",
    "protocol.printable": "protocol.base.printable",
    "protocol.probe": "protocol.membership.bandwidth_probe",
    "protocol.putoff": "protocol.membership.backoff",
    "protocol.quorum": "protocol.base.event_log",
    "protocol.quota": "protocol.wire.stream_quota",
    "protocol.radial": "protocol.diloco.radial",
    "protocol.rates": "protocol.membership.bandwidth",
    "protocol.reachability": "protocol.libp2p.nat.reachability",
    "protocol.records": "protocol.wire.peer_records",
    "protocol.reduce": "protocol.averaging.all_reduce",
    "protocol.refusals": "protocol.base.refusal_log",
    "protocol.replica": "protocol.averaging.replica",
    "protocol.reporting": "protocol.engine.trigger.progress_reporter",
    "protocol.reports": "protocol.engine.trigger.peer_progress",
    "protocol.restoring": "protocol.engine.state.restore_state",
    "protocol.round": "protocol.averaging.round",
    "protocol.rounds": "protocol.engine.rounds.round_runner",
    "protocol.saving": "protocol.engine.state.save_checkpoint",
    "protocol.schedule": "protocol.diloco.round_schedule",
    "protocol.segments": "protocol.libp2p.streams.segments",
    "protocol.selftest": "protocol.diloco.selftest",
    "protocol.shelf": "protocol.wire.record_bucket",
    "protocol.shutdown": "protocol.base.shutdown",
    "protocol.simfaults": "protocol.sim.faults",
    "protocol.simlink": "protocol.sim.links",
    "protocol.simloop": "protocol.sim.loop",
    "protocol.simulation": "protocol.sim.network",
    "protocol.stale": "protocol.diloco.staleness",
    "protocol.state": "protocol.diloco.global_state",
    "protocol.statefolder": "protocol.base.state_folder",
    "protocol.store": "protocol.storage.store",
    "protocol.succession": "protocol.engine.trigger.leader_election",
    "protocol.sync.forerunner": "protocol.sync.fetcher",
    "protocol.tasks": "protocol.base.aio",
    "protocol.theta0": "protocol.diloco.initial_weights",
    "protocol.timing": "protocol.engine.trigger.round_trigger",
    "protocol.toml": "protocol.base.toml_writer",
    "protocol.training": "protocol.engine.training.island_control",
    "protocol.transfer": "protocol.sync.server",
    "protocol.transport": "protocol.wire.transport",
    "protocol.unlogged": "protocol.storage.commit_log",
    "protocol.wakeup": "protocol.base.aio",
    "protocol.watch.alerts": "monitoring.alerts",
    "protocol.watch.alerts.conditions": "monitoring.alerts.conditions",
    "protocol.watch.alerts.expiries": "monitoring.alerts.expiries",
    "protocol.watch.alerts.messages": "monitoring.alerts.messages",
    "protocol.watch.alerts.receivers": "monitoring.alerts.receivers",
    "protocol.watch.alerts.tracker": "monitoring.alerts.tracker",
    "protocol.watch.attendance": "monitoring.attendance",
    "protocol.watch.attendance.forecast": "monitoring.attendance.forecast",
    "protocol.watch.attendance.hours": "monitoring.attendance.hours",
    "protocol.watch.attendance.outlook": "monitoring.attendance.outlook",
    "protocol.watch.attendance.record": "monitoring.attendance.record",
    "protocol.watch.attendance.recorder": "monitoring.attendance.recorder",
    "protocol.watch.attendance.serving": "monitoring.attendance.timetable",
    "protocol.watch.board": "monitoring.board",
    "protocol.watch.compute": "monitoring.compute",
    "protocol.watch.compute.advice": "monitoring.compute.advice",
    "protocol.watch.compute.proxy": "protocol.watch.proxy",
    "protocol.watch.compute.server_traffic": "monitoring.compute.server_traffic",
    "protocol.watch.compute.use": "monitoring.compute.use",
    "protocol.watch.compute.volunteers": "monitoring.compute.volunteers",
    "protocol.watch.compute.window": "monitoring.compute.window",
    "protocol.watch.compute.witnesses": "monitoring.compute.witnesses",
    "protocol.watch.compute.work": "monitoring.compute.work",
    "protocol.watch.curves": "monitoring.curves",
    "protocol.watch.follower": "monitoring.follower",
    "protocol.watch.history": "monitoring.history",
    "protocol.watch.loggers": "monitoring.loggers",
    "protocol.watch.metrics": "monitoring.metrics",
    "protocol.watch.options": "monitoring.options",
    "protocol.watch.phase_rows": "monitoring.phase_rows",
    "protocol.watch.poller": "monitoring.poller",
    "protocol.watch.process": "monitoring.process",
    "protocol.watch.recruiting": "monitoring.recruiting",
    "protocol.watch.results": "monitoring.results",
    "protocol.watch.results.answers": "monitoring.results.answers",
    "protocol.watch.results.commands": "monitoring.results.commands",
    "protocol.watch.results.drift": "monitoring.results.drift",
    "protocol.watch.results.epochs": "monitoring.results.epochs",
    "protocol.watch.results.last_vote": "protocol.watch.last_vote",
    "protocol.watch.results.prompt_requests": "protocol.watch.prompt_requests",
    "protocol.watch.results.publication": "monitoring.results.publication",
    "protocol.watch.results.trend": "monitoring.results.trend",
    "protocol.watch.results.verdict": "monitoring.results.verdict",
    "protocol.watch.service": "monitoring.service",
    "protocol.watch.stage_poller": "monitoring.poller",
    "protocol.watch.suspects": "monitoring.suspects",
    "protocol.watch.updates": "monitoring.updates",
    "protocol.watch.view": "monitoring.view",
    "protocol.watch.view.judgements": "monitoring.view.judgements",
    "protocol.watch.view.model": "monitoring.view.model",
    "protocol.watch.view.page": "monitoring.view.page",
    "protocol.watch.view.sentences": "monitoring.view.sentences",
    "protocol.watch.view.vote": "monitoring.view.vote",
    "protocol.watch.web": "monitoring.web",
    "protocol.which": "protocol.libp2p.peers.run_handshake",
    "protocol.witness": "protocol.averaging.contribution",
}
"""Old module name to new module name."""

_LIMITS = {
    **dict.fromkeys(("START_TIMEOUT", "SLOWEST_READ", "TOLD_FROM"), "node.islands.trainer.base_supervisor"),
    **dict.fromkeys(("MAX_RESTARTS", "HEALTHY", "RESTART_DELAY", "LONGEST_DELAY"), "node.islands.trainer.restarts"),
}
NAMES: dict[str, dict[str, str]] = {
    "bootstrap.stages": {"StageKeepers": "bootstrap.chains:ChainKeepers"},
    "node.islands.child": {
        **dict.fromkeys(("NICENESS", "use", "lacks_room", "be_nice"), "node.islands.trainer.base_worker"),
        "SMOOTHING": "node.islands.trainer.step_report",
    },
    "node.islands.rank": {"LEAST_SHARE": "node.islands.ranks.local_ranks"},
    "node.data.shortcuts": {"memory": "node.data:row_cache"},
    "node.islands.stage_child": {"T": "node.islands.trainer.watchdog"},
    "node.islands.supervisor": _LIMITS,
    "node.monitor.clipping": {"RecentClipping": "monitoring.follower:Follower"},
    "node.organiser.stage_weights": {"join_stages": "node.organiser.exports.saved_weights:join_chains"},
    "node.runtime.peer_checks": dict.fromkeys(
        ("STARTING", "READ_EVERY", "IdentityCheck"), "node.runtime.duties.identity"
    ),
    "node.runtime.stage_download": {"download_stages": "node.runtime.remote_weights:download_model"},
    "node.runtime.stage_follower": {"StageFollower": "node.runtime.model_follower:ModelFollower"},
    "node.runtime.stage_session": {
        "StageSession": "node.runtime.session:Session",
        "open_stage": "node.runtime.session:open_chain",
    },
    "node.cli": dict.fromkeys(
        (
            "AddressArgument",
            "StateOption",
            "DeviceOption",
            "ThreadsOption",
            "DataOption",
            "ListenOption",
            "SeedOption",
            "TimeoutOption",
            "LogOption",
            "JsonOption",
            "DEFAULT_LISTEN",
            "LOCAL_LISTEN",
            "where_to_listen",
            "read_address",
            "print_json",
            "run_state",
        ),
        "node.commands.options.arguments",
    ),
    "node.status": {
        **dict.fromkeys(("LIVE", "ASKED", "PATIENCE"), "node.monitor.run_client"),
        "check_health": "node.monitor.health",
    },
    "node.session": {"manifest_of": "protocol.sync.server"},
    "node.trainer": {
        **_LIMITS,
        **dict.fromkeys(
            ("Log", "Answer", "FREEZE_TIMEOUT", "FREEZE_STEPS", "CLOSE_TIMEOUT", "IN_VAIN"),
            "node.islands.trainer.supervisor",
        ),
        "STDERR_TAIL": "protocol.base.child_process",
    },
    "protocol.averaging.reassignment": {"Reassignment": "protocol.averaging.round:Round"},
    "protocol.averaging.voting": {"Voting": "protocol.averaging.round:Round"},
    "protocol.fragments": {"Accounts": "protocol.averaging.accounts", "early": "protocol.averaging.accounts"},
    "protocol.watch.attendance.serving": dict.fromkeys(("ask_outlook", "serve_outlook"), "protocol.watch.outlook"),
    "protocol.watch.stage_poller": {"StagePoller": "monitoring.poller:Poller"},
    "protocol.simlink": dict.fromkeys(("Nic", "Pipe", "SimStream", "Wire", "WireObserver"), "protocol.sim.stream"),
    "protocol.simulation": dict.fromkeys(("P", "R", "SimDht"), "protocol.sim.host"),
    "protocol.reduce": dict.fromkeys(["Reducer", "WINDOW"], "protocol.averaging.reducer"),
    "protocol.round": {
        **dict.fromkeys(["MAX_PROPOSALS", "HERALDS", "Proposal"], "protocol.averaging.agreement.voting"),
        **dict.fromkeys(["MAX_WORK", "MAX_REDUCED", "next_generation"], "protocol.averaging.reducing.reassignment"),
    },
}
"""For an old module name, the names that have left it: ``"module"``, or ``"module:NewName"`` after a rename."""

RENAMED: dict[str, dict[str, str]] = {
    "bootstrap.entry": {
        **{name: f"bootstrap.ports:{name}" for name in ("PORT_FILE", "PORT_PATIENCE", "PORT_RETRY")},
        **{name: f"bootstrap.anchors:{name}" for name in ("EXPIRES_IN", "PUBLISH_EVERY")},
        "ADDRESS_FILE": "bootstrap.own_address:ADDRESS_FILE",
        "PROGRESS_EVERY": "bootstrap.duties.progress:PROGRESS_EVERY",
        "Run": "bootstrap.options:Run",
    },
    "node.runtime.session": {"open_session": "_old_attributes:open_session"},
    "node.islands.ranks.link": {"Link": "RankConnection"},
    "node.islands.trainer.channel": {"Piece": "ReadResult", "Commit": "ApplyCommit"},
    "node.islands.trainer.supervisor": {"IN_VAIN": "SKIPS_BEFORE_WARNING"},
    "node.islands.trainer.watchdog": {
        "LOOK": "CHECK_INTERVAL",
        "LATE": "MAX_CHECK_DELAY",
        "STEPS": "LIMIT_IN_STEPS",
        "RECENT": "RECENT_STEPS",
        "FIRST": "FIRST_STEP_SLACK",
        "UNSEEN": "CPU_CHECK_AFTER",
        "Seen": "Observation",
        "Share": "CpuUsage",
        "share_of": "cpu_usage",
    },
    "node.islands.trainer.worker": {"SMOOTHING": "node.islands.trainer.step_report:SMOOTHING"},
    "node.monitor.solo_commits": {"LoneCommits": "SinglePeerCommits"},
    "node.organiser.steering": {
        name: f"node.organiser.steering.live_run:{name}" for name in ("Steering", "open_steering", "check_owner")
    },
    "node.models.network": {
        "IGNORED": "node.models.loss:IGNORED",
        "cross_entropy": "node.models.loss:cross_entropy",
        "chunked_cross_entropy": "node.models.loss:chunked_cross_entropy",
    },
    "node.planning.prediction": {"MUON_OPERATIONS": "protocol.rules.inner_optimizers:MUON.operations"},
    "node.training.sharding": {"Piece": "ShardRange"},
    "protocol.archive.packs": {"Link": "ChainPlace"},
    "protocol.averaging.contribution": {"Witness": "AuditHook"},
    "protocol.averaging.roster_builder": {"make_seal": "make_roster"},
    "protocol.base.errors": {"RoundVoid": "RoundAborted"},
    "protocol.diloco.lowrank": {"Piece": "MatrixPiece"},
    "protocol.engine.commits.apply_commit": {"Applying": "CommitApplier"},
    "protocol.engine.trigger.call_state": {"Engagement": "CallState"},
    "protocol.engine.catch_up": {"CatchingUp": "CatchUp"},
    "protocol.engine.commits.commit_inbox": {"Incoming": "CommitInbox"},
    "protocol.engine.shared.context": {"Core": "Context", "IN_CONTACT": "protocol.base.waits:IN_CONTACT.times"},
    "protocol.engine.matchmaking.coordinator": {"Coordinating": "Coordinator"},
    "protocol.engine.heads.head_tracker": {"Heads": "HeadTracker"},
    "protocol.engine.training.island_control": {"Training": "IslandControl"},
    "protocol.engine.training.island_update": {"HandingOver": "IslandUpdate"},
    "protocol.engine.trigger.leader_election": {"Succession": "LeaderElection"},
    "protocol.engine.matchmaking.member": {
        "EnteringCalls": "RoundMember",
        "GIVES_UP": "protocol.base.waits:GIVES_UP.times",
    },
    "protocol.engine.trigger.peer_progress": {"Reports": "PeerProgress"},
    "protocol.engine.trigger.progress_reporter": {
        "Reporting": "ProgressReporter",
        "PATIENCE": "protocol.base.waits:ADVICE.times",
    },
    "protocol.engine.commits.recent_commits": {"Ends": "RecentCommits"},
    "protocol.engine.state.restore_state": {"Restoring": "StateRestorer"},
    "protocol.engine.rounds.round_runner": {
        "Rounds": "RoundRunner",
        "MAX_BAN": "protocol.engine.shared.penalties:MAX_BAN",
        "EARLY_FOR": "protocol.base.waits:SEAL.times",
    },
    "protocol.engine.trigger.round_trigger": {
        "Timing": "RoundTrigger",
        "ALONE": "protocol.base.waits:ALONE.times",
        "LOOKING": "protocol.base.waits:LOOKING.times",
    },
    "protocol.engine.state.save_checkpoint": {"Saving": "CheckpointSaver"},
    "protocol.engine.state.save_progress": {"Keeping": "ProgressSaver"},
    "protocol.engine.heads.split_watch": {"TIMEOUTS": "protocol.base.waits:STOPPED_CHAIN.times"},
    "protocol.membership.admission": {"MORE_GUESTS": "protocol.membership.ticket_guests:MORE_GUESTS"},
    "protocol.membership.backoff": {"PutOff": "Backoff"},
    "protocol.pipeline.link": {"Link": "LaneStream"},
    "protocol.rules.commits": {"check_seal": "check_roster"},
    "protocol.rules.offenders": {"idle_of": "free_riders_in"},
    "protocol.rules.round_slots": {"place": "slot_after", "place_of": "slot_of"},
    "protocol.rules.shares": {
        "Counted": "MergedShare",
        "counted_of": "merged_shares_of",
        "token_speed": "protocol.rules.counting.work:token_multiple",
    },
    "protocol.sim.links": {"Link": "OneWayPath", "Piece": "ByteRun"},
    "protocol.sync.anchor_gossip": {"Guide": "AnchorTracker"},
    "protocol.sync.download": {"Piece": "DownloadItem"},
    "protocol.sync.file_list": {"Piece": "FilePiece"},
    "protocol.sync.server": {"Donor": "StateServer"},
    "protocol.watch.links": {"Link": "LinkStatus"},
    "protocol.wire.control_messages": {
        "Call": "Invite",
        "Enter": "Join",
        "Sealed": "SignedRoster",
        "Voided": "Aborted",
    },
    "protocol.wire.messages": {
        "MAX_SEAT": "MAX_BADGE",
        "Part": "Partition",
        "Seal": "Roster",
        "HelpedSeal": "HelpedRoster",
        "seal_bytes": "roster_signing_bytes",
    },
    "protocol.wire.ticket": {
        "Seat": "Badge",
        "make_seat": "make_badge",
        "is_seat_of": "is_badge_of",
        "member_speed": "member_allowance",
    },
}
"""For a current module, its old names: ``"NewName"``, or ``"module:NewName"`` for a value in another module."""

CLASSES = {
    "monitoring.service": "Watch",
    "node.compare.scheduler": "Scheduler",
    "node.compare.timetable": "Timetable",
    "node.islands.shared_memory": "Counters",
    "node.islands.trainer.watchdog": "Observation CpuUsage Watchdog",
    "node.islands.trainer.worker": "Worker",
    "node.models.data_config": "DataConfig",
    "node.models.huggingface.hf_network": "HFNetwork",
    "node.models.network": "Network",
    "node.models.stage_network": "JoinedStages",
    "node.models.transformer": "Transformer",
    "node.training.learner": "Learner",
    "node.training.sharding": "ShardedNetwork",
    "protocol.averaging.in_flight": "Flight",
    "protocol.averaging.round": "Round",
    "protocol.averaging.round_state": "RoundState",
    "protocol.engine.catch_up": "CatchUp",
    "protocol.engine.commits.apply_commit": "CommitApplier",
    "protocol.engine.commits.commit_inbox": "CommitInbox",
    "protocol.engine.commits.recent_commits": "RecentCommits",
    "protocol.engine.heads.head_tracker": "HeadTracker",
    "protocol.engine.matchmaking.coordinator": "Coordinator",
    "protocol.engine.matchmaking.member": "RoundMember",
    "protocol.engine.rounds.round_runner": "RoundRunner",
    "protocol.engine.state.restore_state": "StateRestorer",
    "protocol.engine.state.save_checkpoint": "CheckpointSaver",
    "protocol.engine.state.save_progress": "ProgressSaver",
    "protocol.engine.training.island_control": "IslandControl",
    "protocol.engine.training.island_update": "IslandUpdate",
    "protocol.engine.trigger.call_state": "CallState",
    "protocol.engine.trigger.leader_election": "LeaderElection",
    "protocol.engine.trigger.peer_progress": "PeerProgress",
    "protocol.engine.trigger.progress_reporter": "ProgressReporter",
    "protocol.engine.trigger.round_trigger": "RoundTrigger",
}
"""For a current module, the classes that get old names from :mod:`._old_attributes`, separated by spaces."""


class _AliasImporter:
    """The ``sys.meta_path`` finder and loader for the names in :data:`MODULES`."""

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if not name.startswith("atoll.") or name.removeprefix("atoll.") not in MODULES:
            return None
        return ModuleSpec(name, self)  # type: ignore[arg-type]  # importlib.abc.Loader is slow to import

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def get_code(self, name: str) -> object:
        """Serve ``python -m`` with an old name."""
        new = f"atoll.{MODULES[name.removeprefix('atoll.')]}"
        return compile(f"import runpy; runpy.run_module({new!r}, run_name='__main__', alter_sys=True)", name, "exec")

    def exec_module(self, placeholder: ModuleType) -> None:
        new = MODULES[placeholder.__name__.removeprefix("atoll.")]
        module = importlib.import_module(f"atoll.{new}")
        homes = {name: home for old in NAMES if MODULES[old] == new for name, home in NAMES[old].items()}
        # `from PACKAGE import MODULE` looks in the package's new place, which that module may have left.
        departed = {}
        for old, target in MODULES.items():
            package, _, name = old.rpartition(".")
            if MODULES.get(package) == new and target != f"{new}.{name}":
                departed[name] = target
        if homes or departed:
            _forward(module, homes, departed)
        # The import system returns whatever it finds in sys.modules after this call.
        sys.modules[placeholder.__name__] = module


def _forward(module: ModuleType, homes: dict[str, str], submodules: dict[str, str]) -> None:
    """Make ``module`` resolve the names in ``homes``, and its former ``submodules``, on access (PEP 562)."""

    def __getattr__(name: str) -> object:
        if name in submodules:
            return importlib.import_module(f"atoll.{submodules[name]}")
        if name not in homes:
            raise AttributeError(f"module {module.__name__!r} has no attribute {name!r}")
        home, _, new_name = homes[name].partition(":")
        return getattr(importlib.import_module(f"atoll.{home}"), new_name or name)

    vars(module)["__getattr__"] = __getattr__


class _RenamedFinder:
    """The ``sys.meta_path`` finder that gives the modules in :data:`RENAMED` and :data:`CLASSES` their loader."""

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if not name.startswith("atoll.") or name.removeprefix("atoll.") not in RENAMED.keys() | CLASSES.keys():
            return None
        spec = PathFinder.find_spec(name, path, target)
        if spec is None or not isinstance(spec.loader, SourceFileLoader):
            return None
        spec.loader = _RenamedLoader(name, spec.loader.path)
        return spec


class _RenamedLoader(SourceFileLoader):
    """Runs a module, and then adds its old names and attributes."""

    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        name = self.name.removeprefix("atoll.")
        for class_name in CLASSES.get(name, "").split():
            _add_old_attributes(getattr(module, class_name))
        for old_name, target in RENAMED.get(name, {}).items():
            path, _, new_name = target.rpartition(":")
            home = importlib.import_module(f"atoll.{path}") if path else module
            setattr(module, old_name, attrgetter(new_name)(home))


def _add_old_attributes(kind: type) -> None:
    from . import _old_attributes

    old = getattr(_old_attributes, kind.__name__)
    for name, attribute in vars(old).items():
        if not name.startswith("_"):
            setattr(kind, name, attribute)
    if hasattr(old, "_old_keywords"):
        _old_attributes.accept_keyword(kind, old._old_keywords)


def install() -> None:
    """Enable the old import paths and names in this process."""
    if not any(isinstance(finder, _AliasImporter) for finder in sys.meta_path):
        # Python's own finder would take the renamed modules, and load those of a moved package a second time.
        sys.meta_path[:0] = [_AliasImporter(), _RenamedFinder()]
