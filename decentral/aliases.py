"""Keep old import paths working, with a ``DeprecationWarning``.

``ALIASES`` is the only place that knows the old paths. It covers modules that have moved, and public names
that have moved out of their module or have been renamed.
"""

from __future__ import annotations

import sys
import warnings
from collections.abc import Mapping, Sequence
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import ModuleType
from typing import Any

_REST = "*"

# Old module -> old name -> new location, as "module", "module:name" or ":name". All modules are relative to
# `decentral`. The entry "*" is the new path of a module that has moved. It is the default for all its names.
# If the module was split, this entry lists the parts, separated by spaces.
ALIASES: Mapping[str, Mapping[str, str]] = {
    "": {"aligned": ":aligned_zeros"},
    "breakpoints": {"skip_breakpoints": ":as_trial"},
    "cells": {"*": "files.table_cells"},
    "codec": {"Word": ":MessageT"},
    "compiled": {"*": "compiler"},
    "compiled.cache": {"*": "compiler.code_cache"},
    "compiled.chances": {"*": "compiler.random_numbers"},
    "compiled.functions": {"*": "compiler.math_functions", "root": ":square_root"},
    "compiled.images": {"*": "compiler.convolution", "Sides": ":Pair", "padded": ":pad"},
    "compiled.loops": {
        "*": "compiler.loops", "BITS": ":INT32", "BYTES": ":TYPE_BYTES", "floats": ":float_type",
    },
    "compiled.losses": {"*": "compiler.cross_entropy"},
    "compiled.machine_code": {
        "*": "compiler.machine_code", "Compiled": ":CompiledProgram", "compiled": ":compile_program",
    },
    "compiled.normalising": {"*": "compiler.normalization"},
    "compiled.numbers": {
        "*": "compiler.elementwise", "Known": ":Scalar", "changed": ":update_kernel", "each": ":map_kernel",
        "itself": ":identity", "larger": ":maximum", "sums": ":reduce_kernel",
    },
    "compiled.operations": {
        "*": "compiler.operations", "Done": ":Lowering", "KINDS": ":LLVM_TYPES", "KNOWN": ":LOWERINGS",
        "alone": ":scalar_tensor", "compared": ":comparison_lowering", "constant": ":full",
        "converted": ":convert", "filled": ":fill_lowering", "multiplied": ":mm",
        "multiplied_and_added": ":addmm", "multiplied_in_batches": ":bmm", "negated": ":logical_not",
        "of_numbers": ":elementwise_lowering", "same": ":alias", "total": ":reduce_sum",
        "unwritten": ":empty",
    },
    "compiled.processor": {"*": "compiler.cpu_support", "lacking": ":unsupported_cpu_reason"},
    "compiled.products": {"*": "compiler.matmul", "START": ":BIAS", "products": ":contraction_kernel"},
    "compiled.program": {
        "*": "compiler.program", "ALIGNED": ":ALIGNMENT", "Block": ":Buffer", "Body": ":KernelBody",
    },
    "compiled.recording": {"*": "compiler.recording", "operations": ":trace_graph"},
    "compiled.tables": {"*": "compiler.embedding"},
    "compiled.tensors": {
        "*": "compiler.tensors", "IMAGES": ":IMAGE_NDIM", "Operation": ":Kernel", "PerRow": ":PerSample",
        "Places": ":Offsets", "Unknown": ":UnsupportedError", "WIDTHS": ":VECTOR_WIDTHS",
        "both": ":add_offsets", "count": ":numel", "divided": ":divide_sizes", "laid_out": ":default_strides",
        "moved": ":advance", "shared_axes": ":coalesce_axes", "times": ":multiply_sizes",
        "whole": ":static_shape",
    },
    "compiled.translation": {"*": "compiler.translation", "ROWS": ":TRACE_BATCH_SIZES"},
    "errors": {
        "choose": ":suggest_choice", "common": ":merge_arm_problems", "dotted": ":format_key_path",
        "listed": ":join_with_and", "ranges": ":format_ranges", "said_of": ":prefix_config_errors",
        "sentence": ":format_problem", "shown": ":format_toml_value",
    },
    "files": {
        "EventName": "files.event_log", "FileName": "files.text", "FilePath": "files.text",
        "FileRecorder": "files.event_log", "MAX_FILE_MIB": "files.text", "MemoryRecorder": "files.event_log",
        "NamesFile": "files.text", "Recorder": "files.event_log", "Row": "files.table_cells",
        "SCHEMA_VERSION": "files.event_log", "Value": "files.event_log",
        "content_of": "files.text:read_file_bytes", "is_number": "files.table_cells",
        "last_event": "files.event_log:read_last_event",
        "make_synced": "files.atomic_write:make_synced_folder", "read_json": "files.event_log",
        "read_text": "files.text", "refusals": "files.event_log:refusal_fields",
        "sync": "files.atomic_write:sync_path", "text_of": "files.text:decode_text",
        "unwritable": "files.atomic_write:make_write_error",
        "write_whole": "files.atomic_write:write_atomically",
    },
    "inputs": {"*": "files.decompression"},
    "installed": {"page": ":docs_page_path"},
    "integrity": {"*": "files.integrity", "Check": ":JobCheck"},
    "launch.agent.agent": {"LOOK_EVERY_MS": ":POLL_INTERVAL_MS", "take_cores": ":reserve_cores"},
    "launch.agent.collector": {
        "*": "launch.agent.file_collector", "Collector": ":FileCollector", "PIECE_BYTES": ":CHUNK_BYTES",
        "ROUND_BYTES": ":MAX_COLLECT_BYTES", "land": ":write_chunk", "pieces": ":read_chunks",
    },
    "launch.agent.connection": {
        "*": "launch.agent.launcher_connection", "PATIENCE_S": ":WATCHDOG_TIMEOUT_S",
        "TIDYING_BEATS": ":GRACE_HEARTBEATS", "guard": ":run_watchdog",
    },
    "launch.agent.diagnosis": {
        "*": "launch.process.exit_diagnosis", "Change": ":StallChange",
        "LOOK_EVERY_S": ":STALL_CHECK_INTERVAL_S", "Look": ":ProcessStatus", "Stalls": ":StallDetector",
        "how": ":describe_exit", "look_at": ":read_process_status",
    },
    "launch.agent.trainers": {
        "*": "launch.trainers.pool", "END_S": ":POOL_EXIT_TIMEOUT_S", "GATHER_S": ":BATCH_WAIT_S",
        "Keeper": ":TrainerPool", "ON_GPU": ":MAX_BATCHED_ON_GPU", "Trainers": ":TrainerPoolHandle",
        "WORTH_IT": "launch.trainers.dispatch:MIN_BATCHED_IF_BUSY",
    },
    "launch.trainers.pool": {"MIN_BATCHED_IF_BUSY": "launch.trainers.dispatch"},
    "launch.agent.workers": {
        "AT_WORK": ":BUSY_CORE_FRACTION", "Down": "launch.process.forking:ToChildT",
        "Events": "launch.process.event_loop:EventLoop", "Up": "launch.process.forking:FromChildT",
        "Workers": ":WorkerGroup",
    },
    "launch.cli": {
        "AGAIN": "launch.cli.options:REPEATED_ON_RESUME", "DEFAULT": "launch.cli.options:DEFAULT_EXPERIMENT",
        "ExecutorName": "launch.cli.options", "Goes": "launch.cli.options:OptionRule",
        "HOSTS": "launch.cli.options:HOST_OPTIONS", "NamedArgument": "launch.cli.options:RequiredRunArgument",
        "OPTIONS": "launch.cli.options:RUN_OPTIONS", "OutOption": "launch.cli.options",
        "RULES": "launch.cli.options:OPTION_RULES", "RunArgument": "launch.cli.options:OptionalRunArgument",
        "Scale": "launch.cli.options", "Spread": "launch.cli.options", "check_options": "launch.cli.options",
        "command_to_go_on": "launch.cli.output:format_resume_command",
        "convert": "launch.cli.convert_command", "doctor": "launch.cli.plan_commands",
        "download": "launch.cli.tool_commands", "go_on": "launch.cli.run_commands:resume",
        "help_": "launch.cli.tool_commands", "house_errors": "launch.cli.output:handle_errors",
        "lasting_output": "launch.cli.output:ignore_output_errors", "list_": "launch.cli.tool_commands",
        "load_chosen_hosts": "launch.cli.options", "load_study": "launch.cli.options",
        "logs": "launch.cli.monitor_commands", "print_table": "launch.cli.output",
        "report": "launch.cli.tool_commands", "run": "launch.cli.run_commands",
        "runs": "launch.cli.monitor_commands", "show_brief": "launch.cli.output:show_summary",
        "show_comparison": "launch.cli.output", "status": "launch.cli.monitor_commands",
        "stop": "launch.cli.monitor_commands", "taking": "launch.cli.options:with_run_options",
        "theory": "launch.cli.tool_commands", "validate": "launch.cli.plan_commands",
    },
    "launch.convert": {"Table": "launch.convert.config"},
    "launch.convert.divshare": {"*": "launch.convert.divshare_config"},
    "launch.convert.shatter": {"*": "launch.convert.shatter_config"},
    "launch.executors.cluster": {
        "END_S": ":EXIT_TIMEOUT_S", "MEET_S": ":HANDSHAKE_TIMEOUT_S", "PROCESS_BYTES": "launch.hosts.memory",
    },
    "launch.executors.connection": {"*": "launch.executors.agent_connection"},
    "launch.executors.executor": {
        "RUNS_PER_CORE": ":MAX_JOBS_PER_CORE", "ended_by": ":outcome_from_error",
        "readable": ":wait_readable",
    },
    "launch.executors.forked": {"*": "launch.executors.forked_agent"},
    "launch.executors.job_loop": {
        "Agreement": ":HostConsistency", "OVERDUE_S": ":STOP_MARGIN_S",
        "check_time": ":check_wall_clock_fidelity",
    },
    "launch.executors.supervisor": {"Worker": ":WorkerState"},
    "launch.experiment.document": {
        "SHIPPED": ":BUILT_IN_EXPERIMENTS_FOLDER", "explain": ":format_validation_error",
        "file_text": ":read_config_text", "judge": ":validate_arm", "merged": ":merge_tables",
        "name_problems": ":find_duplicate_names", "nested": ":nest_value", "parsed": ":parse_config_text",
        "read": ":read_experiment", "shipped": ":built_in_experiments", "valid": ":validate_table",
    },
    "launch.experiment.reference": {
        "Key": ":KeyDoc", "Table": ":TableDoc", "parts": ":component_docs", "tables": ":table_docs",
    },
    "launch.experiment.registry": {
        "INJECTED": ":INJECTED_FIELDS", "MADE_BY": ":RECIPE_ATTRIBUTE", "described": ":describe_built_ins",
        "fields_of": ":init_fields", "found_as": ":custom_class_names", "line_of": ":locate_error",
        "located": ":prefix_problem", "module_of": ":custom_module_name", "needs": ":requires_argument",
        "own_class": ":import_custom_class", "recipe": ":make_recipe", "settings": ":validate_settings",
        "settings_of": ":setting_names", "shipped": ":built_in_components", "takes": ":algorithm_has_field",
    },
    "launch.experiment.rules": {
        "*": "launch.experiment.robust_rules", "PACKAGES": ":INSTALL_COMMANDS", "Rule": ":RobustRule",
        "check_attack": ":check_adaptive_attack", "check_counts": ":check_model_counts",
        "least_count": ":min_model_count",
    },
    "launch.experiment.run": {"Run": ":JobSpec", "Training": ":TrainingSpec", "World": ":WorldSpec"},
    "launch.experiment.schema": {
        "MEASURES": ":PRIVACY_MEASURES", "NAME_LENGTH": ":MAX_NAME_LENGTH", "Numbers": ":NodeNumbers",
        "PATHS": ":COMPONENT_KEYS", "PERTURB": ":PERTURB_PATTERN", "Part": ":Component",
        "RunSeeds": ":SeedList", "folders_of": ":arm_folder_names", "keys_of": ":split_sweep_keys",
        "refusal": ":validation_error",
    },
    "launch.experiment.sending": {
        "*": "launch.experiment.pickling", "packed": ":serialize", "unpacked": ":deserialize",
    },
    "launch.experiment.unseeded_imports": {"import_and_watch": "launch.experiment.registry:import_module"},
    "launch.experiment.sweep": {
        "expanded": ":expand_draft", "spelled": ":format_sweep_value",
        "tuned_conditions": ":tuned_scenario_notes", "tuning": ":tuning_experiment",
    },
    "launch.hosts.deploy": {
        "AT_ONCE": ":MAX_PARALLEL_HOSTS", "Place": ":HostPaths", "Plan": ":DeploymentPlan",
        "SETS": ":DATASETS",
    },
    "launch.hosts.doctor": {
        "AT_ONCE_S": ":ALL_HOSTS_MIN_S", "PAIRS_S": ":MEASUREMENT_LIMIT_S",
        "ROUND_TRIPS": ":ALL_HOSTS_MIN_ROUND_TRIPS", "SKEW_S": ":MAX_CLOCK_SKEW_S",
        "WAYS_HEADER": ":ROUTES_HEADER", "Way": ":Route", "notes": ":format_notes", "pairs": ":choose_pairs",
        "problems": ":find_problems", "task_with_data": ":find_task_with_download", "way_rows": ":route_rows",
    },
    "launch.hosts.hosts": {
        "ELSEWHERE": ":LAUNCHER_PATH_PREFIX", "FOLDER": ":DEFAULT_FOLDER", "Kind": ":HostKind",
        "MOST_HOSTS": ":MAX_HOSTS", "OF_SSH": ":SSH_ONLY_KEYS", "PROGRAM_VARIABLE": ":SSH_VARIABLE",
        "Word": ":SshWord", "expand": ":expand_host_list",
    },
    "launch.hosts.measured": {
        "*": "launch.hosts.measured_network", "check": ":check_hosts", "setting": ":format_setting",
        "unknown": ":find_failure", "write": ":write_network_file",
    },
    "launch.hosts.placement": {"place": ":place_workers", "place_run": ":place_job"},
    "launch.hosts.probe": {
        "*": "probe",
        "KEPT_S": ":KEEP_UNUSED_S", "Level": ":MemoryCgroup", "MARK": ":ANSWER_PREFIX",
        "PACKAGES": ":RESULT_PACKAGES", "READY": ":READY_FILE", "SHOWN_PORTS": ":MAX_SHOWN_PORTS",
        "absolute": ":absolute_path", "digest": ":hash_files", "distrust": ":find_permission_problem",
        "facts": ":collect_facts", "free_ports": ":count_free_ports", "identity": ":folder_identity",
        "levels": ":memory_cgroups", "listening": ":describe_listening", "number": ":read_number",
        "own_address": ":find_own_address", "python_and_packages": ":software_versions",
        "versions": ":installed_versions",
    },
    "launch.hosts.ray_line": {
        "*": "launch.hosts.ray_channel", "Program": ":ProcessActor", "ask": ":run_client",
        "drive": ":run_driver",
    },
    "launch.hosts.remote": {
        "CACHE": ":CACHE_FOLDER", "end": ":terminate", "explain": ":explain_failure",
        "last_words": ":read_log_tail", "printable": ":make_printable", "probes": ":connect_probes",
    },
    "launch.hosts.requirements": {
        "SAME_RESULTS": ":MATCHING_PACKAGES", "check_run": ":check_job_on_hosts",
        "differing": ":find_version_mismatches", "disk_bytes": ":estimate_disk_bytes",
        "memory_bytes": ":estimate_memory_bytes", "preflight": ":check_local_resources",
        "size": ":format_bytes", "AGENT_BYTES": "launch.hosts.memory",
        "INLINE_NODE_BYTES": "launch.hosts.memory",
    },
    "launch.hosts.software": {
        "USUAL_DATA": ":DEFAULT_DATA_FOLDER", "code_of_agents": ":list_agent_files",
        "seen_data": ":launcher_data_folders",
    },
    "launch.hosts.spread": {"takers": ":find_eligible_hosts", "told": ":describe_spread"},
    "launch.hosts.imports": {"*": "launch.user_code.imports"},
    "launch.hosts.needed_code": {"*": "launch.user_code.needed_code"},
    "launch.hosts.opened_files": {"*": "launch.user_code.opened_files"},
    "launch.hosts.script_code": {"*": "launch.user_code.script_code"},
    "launch.hosts.user_modules": {
        "*": "launch.user_code.user_modules",
        "NONE": ":NO_USER_MODULES", "OwnModules": ":UserModules", "add_folders": "launch.user_code.imports",
        "admit": ":make_importable", "differences": ":find_changed_modules", "files_of": ":list_module_files",
        "import_here": ":import_user_modules", "locate": ":locate_module",
        "own_modules": ":find_user_modules",
    },
    "launch.jobs": {"Jobs": ":JobScheduler", "made_ready": ":prepare_resume"},
    "launch.notebook": {"*": "launch.python_api"},
    "launch.plan.aggregation_checks": {"*": "launch.plan.checks.aggregation_checks"},
    "launch.plan.algorithm_trial": {"*": "launch.plan.checks.algorithm_trial"},
    "launch.plan.compose": {"Once": ":SharedCache", "compose": ":compose_job"},
    "launch.plan.data_checks": {"*": "launch.plan.checks.data_checks"} | dict.fromkeys((
        "MANY_NODES", "MANY_TRANSFERS", "MAX_DURATION_RATIO", "MAX_TARGET_CHECK_SEEDS",
        "MAX_TIMELINE_CHANGES", "MIN_EXPECTED_ROUNDS", "is_tcp_note", "study_notes", "target_note",
    ), "launch.plan.advice.notes"),
    "launch.plan.dry_run": {"*": "launch.plan.estimates.dry_run"},
    "launch.plan.durations": {"*": "launch.plan.estimates.durations"},
    "launch.plan.early_stop": {"*": "launch.plan.checks.early_stop"},
    "launch.plan.emulate": {
        "*": "launch.plan.estimates.dry_run", "Amount": ":TrafficAmount", "FATES": ":MESSAGE_OUTCOMES",
        "Undisturbed": ":NoInterruption", "Uplinks": ":UplinkStats", "emulate": ":emulate_job",
        "first_rounds": ":emulate_first_rounds",
    },
    "launch.plan.engines": {"*": "launch.plan.engine_choice"},
    "launch.plan.equivalent_arms": {"*": "launch.plan.advice.equivalent_arms"},
    "launch.plan.fairness": {"*": "launch.plan.advice.fairness"},
    "launch.plan.gradient_checks": {"*": "launch.plan.checks.gradient_checks"},
    "launch.plan.host_rounding": {"*": "launch.plan.placement.host_rounding"},
    "launch.plan.host_speeds": {"*": "launch.plan.placement.host_speeds"},
    "launch.plan.idle_cores": {"*": "launch.plan.advice.idle_cores"},
    "launch.plan.idle_settings": {"*": "launch.plan.advice.idle_settings"},
    "launch.plan.memory_plan": {"*": "launch.plan.placement.memory_plan"},
    "launch.plan.mixing_matrices": {"*": "launch.plan.checks.mixing_matrices"},
    "launch.plan.network_model": {"*": "launch.plan.advice.network_notes"},
    "launch.plan.notes": {"*": "launch.plan.advice.notes"},
    "launch.plan.part_checks": {"*": "launch.plan.checks.part_checks"},
    "launch.plan.per_node": {"*": "launch.plan.checks.per_node"},
    "launch.plan.plan": {
        "FILES": ":FILE_FORMATS", "alike": ":representative_jobs", "catalogue": ":list_built_ins",
        "links": ":describe_networks", "notes": ":host_notes", "processes": ":describe_processes",
    },
    "launch.plan.predict": {
        "*": "launch.plan.estimates.predict", "notes": ":prediction_notes", "tables": ":prediction_tables",
    },
    "launch.plan.prediction_notes": {"*": "launch.plan.advice.predict_with_notes"},
    "launch.plan.privacy": {
        "*": "launch.plan.checks.privacy_checks", "most_training_rounds": ":max_training_rounds",
        "most_updates_per_round": ":max_updates_per_round", "unprotected": ":find_privacy_problems",
    },
    "launch.plan.privacy_checks": {"*": "launch.plan.checks.privacy_checks"},
    "launch.plan.refusals": {
        "*": "launch.plan.problems", "attempt": ":collect_problems", "fault_of": ":format_user_error",
        "judge_arms": ":check_arms", "of_seeds": ":collect_seed_problems",
        "users_code": ":translate_user_errors",
    },
    "launch.plan.same_models": {
        "*": "launch.plan.advice.equivalent_arms", "same_models": ":equivalent_arm_notes",
    },
    "launch.plan.sample_notes": {"*": "launch.plan.advice.sample_notes"},
    "launch.plan.schedule_checks": {"*": "launch.plan.advice.schedule_notes"},
    "launch.plan.shared_compute": {
        "unequal_compute_notes": "launch.plan.advice.fairness:describe_unequal_jobs",
    },
    "launch.plan.size_checks": {"*": "launch.plan.checks.size_checks"},
    "launch.plan.sizes": {"*": "launch.plan.checks.size_checks"},
    "launch.plan.spread_choice": {"*": "launch.plan.placement.spread_choice"},
    "launch.plan.study": {
        "load": ":load_study_file", "study_of": ":build_study", "untrained": ":without_training",
    },
    "launch.plan.traffic": {
        "*": "launch.plan.estimates.traffic",
        "QUEUED_ROUNDS": ":EMULATED_ROUNDS", "SAMPLED_NODES": "launch.experiment.traffic",
        "Sent": "launch.experiment.traffic:RoundTraffic",
        "sends_anything": "launch.experiment.traffic:has_irregular_traffic", "sent": ":estimate_traffic",
        "sent_to_others": ":estimate_outgoing_bytes",
    },
    "launch.plan.trial": {
        "*": "launch.plan.advice.notes", "FARTHEST": ":MAX_DURATION_RATIO",
        "FEWEST_ROUNDS": ":MIN_EXPECTED_ROUNDS", "MOST_CHANGES": ":MAX_TIMELINE_CHANGES",
        "MOST_SEEDS": ":MAX_TARGET_CHECK_SEEDS", "notes": ":study_notes",
        "MOST_TRIED_BYTES": "launch.plan.checks.data_checks:MAX_TRIAL_BYTES",
        "TRIED_ROUNDS": "launch.plan.checks.data_checks:TRIAL_ROUNDS",
        "check_all": "launch.plan.checks.data_checks:check_with_data",
    },
    "launch.progress.display": {
        "CellTable": ":NotebookTable", "Host": ":HostProgress", "LIVE": ":LIVE_FILE", "Lines": ":PlainLines",
        "MOST_RUNS_DRAWN_AT_EVERY_EVENT": ":MAX_JOBS_FOR_IMMEDIATE_REDRAW", "WIDE": ":MIN_WIDTH_FOR_BARS",
        "duration": ":format_duration", "span": ":format_round_range",
    },
    "launch.progress.watch": {
        "FRESH_S": ":MAX_LIVE_AGE_S", "Follower": ":LogFollower", "Life": ":LauncherState",
        "SILENT_S": ":STALE_WARNING_S", "STOP_PATIENCE_S": ":STOP_TIMEOUT_S", "as_json": ":status_as_json",
        "every": ":list_runs", "find": ":find_run", "in_a_row": ":format_run_row", "look": ":read_status",
        "stop": ":stop_run",
    },
    "launch.protocol": {
        "TimeTraining": ":TryTraining",
        "Answer": ":TrainerReply", "Array": ":ArraySpec", "AtWork": ":HostBusy", "Book": ":AddressTable",
        "Checkpoint": ":CheckpointMessage", "Deal": ":LoadData", "Dealt": ":DataLoaded", "Draw": ":InitModel",
        "FROM_KEEPER": ":FROM_POOL", "Fork": ":ForkWorkers", "FromKeeper": ":FromPool", "Go": ":Proceed",
        "Gone": ":NodesLost", "Here": ":HostInfo", "JobOver": ":RemoveJob", "Leak": ":MeasureLeakage",
        "Load": ":LoadJob", "Loaded": ":JobLoaded", "LostAt": ":NodeLostAt", "Made": ":ExportedLearners",
        "Makers": ":ExportLearners", "Missed": ":InlineNodeLost", "News": ":AddJob", "Over": ":CloseJob",
        "Piece": ":FileChunk", "Refused": ":ErrorReport", "Score": ":EvaluateModel", "Serve": ":ServeJob",
        "Settle": ":InitHost", "TO_KEEPER": ":TO_POOL", "ToKeeper": ":ToPool", "Together": ":TrainBatch",
    },
    "launch.reuse": {
        "code_of": ":hash_code", "identified": ":assign_identities", "still": ":recheck_identity",
    },
    "launch.run_folder.checkpoints": {
        "CheckpointSchedule": "launch.run_folder.checkpoint_schedule",
        "KEPT": ":NUM_KEPT", "LIST": ":INDEX_FILE", "commit": ":commit_checkpoint",
        "file_of": ":checkpoint_file", "folder_of": ":checkpoint_folder", "keep_last": ":prune_checkpoints",
        "load": ":load_checkpoint", "newest": ":find_latest_checkpoint",
        "numbers": ":list_checkpoint_numbers",
    },
    "launch.run_folder.files": {
        "*": "launch.run_folder.input_files", "MOST_MIB": ":MAX_INPUT_MIB",
        "check_sizes": ":check_input_sizes", "contents": ":read_input_files", "copied": ":copy_input_files",
        "moved": ":replace_job_paths", "named": ":list_input_files", "renamed": ":replace_arm_paths",
        "with_copies": ":use_input_copies",
    },
    "launch.run_folder.folder": {
        "HELD": ":LOCK_FILE", "HOLD_PATIENCE_S": ":LOCK_TIMEOUT_S", "book_of": ":address_table_path",
        "named": ":resolve_run_folder",
    },
    "launch.run_folder.loss": {
        "*": "launch.run_folder.lost_nodes", "FEWEST_NODES": ":MIN_NODES", "Loss": ":LostNode",
    },
    "launch.run_folder.manifest": {"code": ":get_code_versions", "let_go": ":clear_launcher"},
    "launch.session": {
        "ENDING_S": "launch.resume:EXIT_WAIT_S", "EXIT_WAIT_S": "launch.resume",
        "ExecutorName": "launch.run_options", "Extension": "launch.run_options",
        "LONG_JOB_S": "launch.progress.hints", "LONG_S": "launch.progress.hints:LONG_JOB_S",
        "SlowScores": ":SlowEvaluationHint", "Unsaved": ":CheckpointHint",
        "asked_again": "launch.earlier_run:reload_experiment", "describe_code_changes": "launch.earlier_run",
        "jobs_of": ":create_jobs", "load_experiment": "launch.earlier_run",
        "raise_if_running": "launch.earlier_run", "read_job_states": "launch.earlier_run",
        "reload_experiment": "launch.earlier_run", "resume_run": "launch.resume",
    },
    "launch.theory": {
        "draw": ":plot_theorem", "drawn_contractions": ":measure_contractions",
        "drawn_own_weights": ":measure_own_weights", "rows": ":format_theorem_rows",
        "theorems": ":evaluate_theorems",
    },
    "launch.tracking": {
        "LOG": ":LOG_FILE", "SHIPPED": ":BUILT_IN_TRACKERS", "STATE": ":STATE_FILE",
        "Tracking": ":TrackingView", "follow": ":follow_run",
    },
    "launch.worker.failure": {
        "*": "launch.process.failure", "MOST_CHARACTERS": ":MAX_ERROR_CHARACTERS",
        "failure": ":summarize_error", "out_of_memory": ":is_out_of_memory", "refusal": ":error_report",
        "size": ":format_binary_size", "told": ":format_with_traceback",
    },
    "launch.worker.inline": {
        "*": "launch.worker.inline_job", "InlineRun": ":InlineJob", "begun": ":create_inline_job",
    },
    "launch.worker.interruption": {"*": "launch.process.signals"},
    "launch.worker.learning": {
        "*": "launch.trainers.local", "Fingerprint": "launch.trainers.fingerprint",
        "TaskEvaluation": "launch.trainers.task_evaluation", "check_compiled": "launch.trainers.fingerprint",
        "check_misled": "launch.trainers.task_checks:check_poisoning",
        "check_private": "launch.trainers.task_checks:check_membership_inference",
        "compare": "launch.trainers.fingerprint:compare_fingerprints",
        "devices": "launch.trainers.devices:find_devices",
        "evaluation_rows": "launch.trainers.sample_selection:select_evaluation_samples",
        "fingerprint": "launch.trainers.fingerprint:compute_fingerprint",
        "held_out": "launch.trainers.sample_selection:select_validation_samples",
        "move": "launch.trainers.devices:move_to_device",
        "shards": "launch.trainers.sample_selection:partition_samples",
        "warm_up": "launch.trainers.fingerprint",
    },
    "launch.worker.line": {"*": "launch.worker.agent_channel", "AgentLine": ":AgentChannel"},
    "launch.worker.moving": {
        "*": "launch.trainers.learner_export", "makers": ":learner_factories", "received": ":read_factories",
        "send": ":write_factories",
    },
    "launch.worker.process": {
        "*": "launch.process.lifecycle", "give_back_free_memory": ":release_free_memory",
        "heed_termination": ":raise_on_sigterm", "importing": ":gc_disabled",
        "memory_file": ":create_memory_file", "redirect": ":redirect_output",
    },
    "launch.worker.saving": {
        "*": "launch.worker.checkpointing", "Checkpoints": ":CheckpointCommitter", "Saver": ":WorkerSaver",
    },
    "launch.worker.timekeeper": {
        "*": "launch.worker.timekeeper_server", "TimekeeperSocket": ":TimekeeperServer",
    },
    "launch.worker.trainers": {
        "*": "launch.trainers.client", "ENDED_S": ":TERMINATION_WAIT_S", "Slots": "launch.trainers.slots",
        "Trainee": "launch.trainers.server:PreparedLearner", "Trainer": "launch.trainers.server",
        "TrainersLine": ":TrainerConnection", "address": ":pool_address", "stream_of": ":stream_key",
        "train": "launch.trainers.server:train_learners",
    },
    "launch.worker.worker": {"heed_guard": ":exit_on_authenticator_failure"},
    "launch.worker.workload": {"workload_of": ":build_workload"},
    "memory": {"*": "memory_limit"},
    "messages": {
        "ANY": ":ANY_TAG", "MERGING": ":MERGE_ROUND", "OBSERVED": ":OBSERVER_KINDS",
        "RUN_ID_BYTES": ":JOB_ID_BYTES", "grouped": ":group_into_batches",
    },
    "mixing": {
        "Fragments": "fragments", "MapName": "fragments", "ResampledFragments": "fragments",
        "Rows": ":NeighborLists", "aggregated_by": ":make_aggregating_mixer", "whole_model": "fragments",
    },
    "node.adversary": {
        "*": "node.byzantine", "Eavesdropping": ":EavesdroppingCommunicator",
        "Tampering": ":TamperingCommunicator",
    },
    "node.communicator": {"Heard": ":Incoming", "REQUESTS": ":REQUEST_KINDS"},
    "node.curious": {"*": "privacy.curious_node", "Curious": ":CuriousNode", "Read": ":Decoder"},
    "node.log": {
        "Agreement": "node.observer:Consensus", "Grid": "node.observer:EvaluationGrid",
        "Leakage": "node.observer", "Observer": "node.observer",
        "agreement": "node.observer:measure_consensus",
    },
    "node.node": {
        "PATIENCE": "node.rejoin:MODEL_TIMEOUT_ROUNDS", "STRETCH": ":MAX_STEPS_PER_BLOCK",
        "TimeIsUp": "node.round_schedule", "shares": ":split_steps",
    },
    "node.protocol": {
        "*": "node.timekeeper_protocol", "Account": ":TrafficReport", "AllWait": ":DeadlockNotice",
        "Begin": ":JobStart", "ClockAsked": ":ClockRequest", "ClockTold": ":ClockReply",
        "Order": ":CheckpointCommand", "Present": ":WorkerReady", "Report": ":WorkerReport",
    },
    "results.accountant": {"*": "results.analysis.privacy_accountant", "guarantees": ":describe_guarantees"},
    "results.answer": {
        "*": "results.reporting.headline", "Brief": ":TerminalSummary", "LITTLE_POINTS": ":MIN_HEADROOM_GAIN",
        "LITTLE_SHARE": ":MIN_RELATIVE_GAIN", "MOST_CONDITIONS": ":MAX_LISTED_SCENARIOS",
        "answer": ":build_headline", "ends": ":describe_final_results", "in_brief": ":summarize_for_terminal",
        "traffic": ":describe_traffic", "unlearned": ":describe_lack_of_learning",
    },
    "results.arm_conditions": {"*": "results.reading.arm_conditions"},
    "results.arm_versions": {"*": "results.reading.arm_versions"},
    "results.assumptions": {"*": "results.analysis.assumptions"},
    "results.code_versions": {"*": "results.reading.code_versions"},
    "results.columns": {"*": "results.analysis.columns"},
    "results.combine": {"*": "results.reading.combine"},
    "results.compare": {
        "*": "results.analysis.compare", "CURVE": ":CURVE_STATISTICS", "LAST": ":LAST_EVALUATIONS",
        "NOTHING": ":NO_EVALUATION", "ROUNDING": "results.analysis.statistics:ROUNDING_TOLERANCE",
        "ROUNDING_TOLERANCE": "results.analysis.statistics",
        "best_arms": "results.analysis.winners:find_best_arms", "find_best_arms": "results.analysis.winners",
        "arm_values": ":select_counted_jobs", "best_and_last": ":summarize_curves", "by_result": ":rank_arms",
        "comparable": ":is_comparable", "comparison": ":compare_arms",
        "final_scores": ":collect_final_metrics", "paired": ":compare_pairs", "per_seed": ":summarize_jobs",
        "summary": ":build_summary",
    },
    "results.conditions": {"*": "results.reading.scenarios", "is_condition": ":is_scenario"},
    "results.csv_text": {"*": "results.reporting.csv_text"},
    "results.curves": {
        "*": "results.plots.curves", "find_metric_columns": "results.analysis.metrics:find_metric_columns",
    },
    "results.distributions": {"*": "results.plots.distributions"},
    "results.evaluations": {"*": "results.reading.evaluations"},
    "results.event_table": {"*": "results.reading.event_table"},
    "results.export": {"*": "results.reporting.export"},
    "results.fairness": {"*": "results.analysis.fairness"},
    "results.figures": {
        "*": "results.plots.figures", "consensus": ":plot_consensus", "fate_bars": ":plot_message_outcomes",
        "final_distribution": ":plot_final_distribution", "loss_over_rounds": ":plot_loss",
        "reading": ":explain_curves", "rows_of_nodes": ":plot_partition",
        "score_over_bytes": ":plot_metric_over_bytes", "score_over_rounds": ":plot_metric_over_rounds",
        "score_over_time": ":plot_metric_over_time", "spread_over_rounds": ":plot_node_std",
        "staleness_over_rounds": ":plot_staleness", "target_bars": ":plot_time_to_target",
        "utilisation_of_uplinks": ":plot_uplink_utilization",
    },
    "results.forward_fill": {"*": "results.reading.forward_fill"},
    "results.headline": {"*": "results.reporting.headline"},
    "results.idle_rounds": {"*": "results.reading.idle_rounds"},
    "results.job_reader": {"*": "results.reading.job_reader"},
    "results.labels": {"*": "results.plots.labels"},
    "results.link_table": {"*": "results.reading.link_table"},
    "results.local_evaluation": {"*": "results.analysis.local_evaluation"},
    "results.log_file": {"*": "results.reading.log_file"},
    "results.markup": {"*": "results.reporting.markup"},
    "results.metrics": {
        "*": "results.analysis.metrics results.analysis.target_times results.analysis.link_statistics",
        "ALIKE": ":UNIFORM", "DEFAULT_SHARE": ":DEFAULT_TARGET_FRACTION",
        "INTERVAL_SEEDS": ":MIN_SEEDS_FOR_CI", "LEVEL": "results.analysis.statistics:CONFIDENCE_LEVEL",
        "CONFIDENCE_LEVEL": "results.analysis.statistics", "WITHIN": ":WITHIN_HOST_COUNTERS",
        "accounting": ":sum_link_counters", "accounting_over_seeds": ":average_link_counters",
        "across_seeds": ":average_over_seeds", "asynchronous_arms": ":find_asynchronous_arms",
        "by_round": ":aggregate_by_round", "by_time": ":aggregate_by_time",
        "common_rows": ":select_aligned_rows", "curve_rows": ":select_curve_rows",
        "final_rows": ":select_final_rows", "grid_of": ":build_time_grid",
        "last_counters": ":select_last_counters", "last_of_round": ":select_last_per_round",
        "leakage_of_seeds": ":average_leakage", "multiples": ":compute_time_ratios",
        "on_grid": ":aggregate_on_grid", "over_nodes": ":aggregate_nodes", "points": ":aggregate_evaluations",
        "rate_threshold": ":find_bandwidth_threshold", "rounds_range": ":find_round_ranges",
        "scored_at_instants": ":has_unequal_rounds", "seeds_behind": ":count_slower_seeds",
        "staleness": ":average_staleness", "staleness_of_seeds": ":summarize_staleness",
        "target_of": ":find_target", "target_over_seeds": ":summarize_time_to_target",
        "traffic": ":sum_traffic", "training_loss": ":average_training_loss",
        "uplinks_by_class": ":classify_uplinks", "utilisation": ":summarize_utilization",
        "with_averages": ":join_averaged_model",
    },
    "results.paper_table": {"*": "results.reporting.paper_table"},
    "results.periods": {
        "*": "results.analysis.periods", "changes_in": ":describe_changes", "in_words": ":describe_period",
    },
    "results.privacy": {
        "*": "results.plots.privacy results.reporting.tables", "draw": ":plot_privacy",
        "epsilon": "results.analysis.privacy_accountant",
        "guarantees": "results.analysis.privacy_accountant:describe_guarantees",
        "table": ":build_privacy_table",
    },
    "results.privacy_accountant": {"*": "results.analysis.privacy_accountant"},
    "results.quantities": {
        "*": "results.analysis.quantities", "SHARE": ":PERCENT", "difference": ":build_difference_quantity",
        "interval": ":confidence_interval", "quantities": ":build_quantities", "scaled": ":format_scaled",
        "span": ":format_range", "target_shown": ":format_metric_value",
    },
    "results.read": {
        "*": "results.reading.read", "COUNTERS": "results.reading.run_data",
        "DROPS": "results.reading.run_data", "Event": "results.reading.log_file",
        "FATES": "results.reading.run_data:OUTCOMES", "JOB": "results.reading.run_data",
        "LINK_COUNTERS": "results.reading.run_data", "Log": "results.reading.log_file",
        "MAX_DETAILED_NODES": "results.reading.run_data", "Metric": "results.reading.run_data",
        "NODE": "results.reading.run_data", "NOT_CHECKED": "results.reading.run_data",
        "NOT_TRUSTWORTHY": "results.reading.run_data", "OUTCOMES": "results.reading.run_data",
        "Points": "results.reading.forward_fill", "Problem": "results.reading.run_data",
        "RECORDED_PREFIX": "results.reading.run_data", "align_evaluations": "results.reading.evaluations",
        "at_common_instants": "results.reading.evaluations:align_evaluations",
        "classes_of": ":read_class_counts", "count_of": "results.reading.job_reader:describe_node_count",
        "describe_node_count": "results.reading.job_reader", "forward_fill": "results.reading.forward_fill",
        "forward_fill_in_parts": "results.reading.forward_fill",
        "held": "results.reading.forward_fill:forward_fill", "read_log": "results.reading.log_file",
        "with_undefined": ":mark_undefined",
    },
    "results.recorded": {"*": "results.analysis.recorded"},
    "results.report": {
        "*": "results.reporting.report", "banner": ":build_banner",
        "comparison_table": ":build_comparison_table", "facts": ":list_facts", "lost": ":describe_lost_nodes",
        "paired_table": ":build_paired_table", "progress": ":describe_progress", "render": ":render_report",
    },
    "results.run_data": {"*": "results.reading.run_data"},
    "results.scenarios": {"*": "results.reading.scenarios"},
    "results.server_model": {"*": "results.reading.server_model"},
    "results.servers": {"*": "results.analysis.servers"},
    "results.statistics": {"*": "results.analysis.statistics"},
    "results.style": {
        "*": "results.plots.style", "GREY": ":GRAY", "arm_legend": ":add_arm_legend",
        "arm_rows": ":label_arm_rows", "arm_styles": ":assign_styles", "by_arm": ":iterate_arms",
        "complete": ":select_complete_rows", "encode": ":encode_figure", "limits": ":compute_limits",
        "line_legend": ":add_line_legend", "log_y": ":try_log_y", "patch_legend": ":add_patch_legend",
        "printable": "results.plots.labels:make_label", "round_axis": ":label_round_axis",
        "scattered": ":compute_jitter", "score_label": ":metric_label", "score_range": ":metric_range",
        "shade_absences": ":shade_offline_periods", "shared_periods": ":find_shared_periods",
        "shown_scale": ":metric_scale", "split_of": ":evaluation_split", "styles_of": ":assign_run_styles",
    },
    "results.sweep_figure": {
        "*": "results.plots.sweep_figure", "draw": ":plot_sweep_metric",
        "draw_agreement": ":plot_sweep_node_differences", "draw_times": ":plot_sweep_time_to_target",
        "draw_tops": ":plot_sweep_best_evaluation",
    },
    "results.sweeps": {
        "*": "results.analysis.sweeps results.reading.run_data results.reporting.sweep_tables",
        "Choice": ":Selection", "MOST_ARMS": ":MAX_PLOTTED_ARMS", "TUNING": ":TUNING_FOLDER",
        "best": ":find_best_trials", "by_condition": ":group_by_scenario",
        "choose": ":select_hyperparameters", "edges": ":describe_boundary_optima",
        "has_choices": ":has_hyperparameters", "leader": ":find_significant_winner",
        "panels": ":build_panels", "section": ":build_sweep_section", "slower": ":build_slowdown_table",
        "stated": ":format_assignment", "swept": ":find_sweep_run", "table": ":build_sweep_table",
        "times_as_long": ":format_slowdown", "told": ":format_assignments", "trials": ":list_trials",
    },
    "results.tables": {
        "*": "results.reporting.tables results.analysis.quantities results.analysis.setting_words "
        "results.reporting.setup_tables",
        "FEWEST_POINTS": ":MIN_CURVE_POINTS", "accounting_table": ":build_outcome_table",
        "basis_of": ":describe_basis", "by_column": ":table_from_columns",
        "cells_of": ":format_result_column", "clock_of": ":clock_name",
        "compute_rule": ":describe_compute_time", "cost_of_target": ":format_target_costs",
        "diverged": ":describe_divergence", "emulation_facts": ":list_emulation_facts",
        "emulation_table": ":build_emulation_table", "few_points": ":describe_few_evaluations",
        "few_seeds": ":describe_few_seeds", "file_settings": ":collect_arm_settings",
        "flat": ":flatten_settings", "graphs": ":describe_topologies", "part": ":describe_component",
        "present": ":list_result_columns", "provenance": ":list_provenance",
        "rates": ":format_bandwidth_range", "ratios_shown": ":format_time_ratios",
        "seed_rows": ":build_seed_rows", "setting_rows": ":split_settings", "spelled": ":format_setting",
        "staleness_table": ":build_staleness_table", "target_table": ":build_target_table",
        "terminal_rows": ":build_terminal_table", "times_shown": ":format_target_times",
        "traffic_table": ":build_traffic_table", "utilisation_table": ":build_utilization_table",
        "words": ":table_from_rows",
    },
    "results.target_levels": {"*": "results.analysis.target_levels"},
    "results.time_use": {"*": "results.plots.time_use"},
    "results.timeline": {
        "*": "results.plots.timeline_figure", "lanes": ":assign_lanes", "merged": ":merge_spans",
        "shown_nodes": ":select_nodes", "timeline": ":plot_timeline",
    },
    "results.timeline_figure": {"*": "results.plots.timeline_figure"},
    "results.view": {"*": "results.analysis.view"},
    "results.winner_map": {"*": "results.plots.winner_map"},
    "results.winners": {"*": "results.analysis.winners"},
    "seeding": {"stream": ":generator_from_key"},
    "simulation": {"*": "network"},
    "simulation.checkpoint": {
        "*": "checkpoint.file_format", "Part": "checkpoint.replay_log:Checkpointable",
        "REMEDY": ":DISABLE_CHECKPOINTS_HINT", "ReplayLog": "checkpoint.replay_log",
        "write": ":write_checkpoint_file",
    },
    "simulation.compute": {
        "*": "clock.compute_times", "SHARE_DELIVERED": ":DELIVERED_FRACTION",
        "slow_factors": ":draw_slow_factors",
    },
    "simulation.contact_lists": {"*": "network.formats.contact_lists"},
    "simulation.contacts": {
        "*": "network.contacts", "MOST_CONTACTS": ":MAX_CONTACTS", "MOST_POINTS": ":MAX_POINTS",
        "Metres": ":Meters", "RadioRates": ":RadioBandwidths", "check_points": ":check_point_count",
        "contacts": ":find_contacts",
    },
    "simulation.device_traces": {
        "*": "network.formats.device_traces", "device_periods": ":draw_device_periods",
    },
    "simulation.files": {"*": "network.formats.network_files", "Seat": ":EmulatedHost"},
    "simulation.hosts": {
        "*": "network.colocation", "MOVED": ":BOUNDARY_SNAP_DIVISOR", "assumed": ":fill_unknown_cores",
        "deal": ":assign_nodes_to_hosts",
    },
    "simulation.inline": {"*": "clock.inline_scheduler", "Saving": ":Checkpointer"},
    "simulation.intervals": {"*": "network.intervals"},
    "simulation.kollaps": {"*": "network.formats.kollaps"},
    "simulation.mahimahi": {"*": "network.formats.mahimahi"},
    "simulation.mobility": {"*": "network.mobility"},
    "simulation.network": {
        "*": "network.model", "Arrival": "network.links", "CAP": "network.bandwidth_sharing",
        "Connections": "network.bandwidth_sharing:TcpConnections", "DESTINATION": "network.bandwidth_sharing",
        "END": "network.bandwidth_sharing", "FASTEST_MBPS": ":MAX_MBPS", "Flow": "network.bandwidth_sharing",
        "Flows": "network.bandwidth_sharing", "LONGEST_MS": ":MAX_DELAY_MS", "Ledger": "network.accounting",
        "Links": "network.links", "MOST_TRANSFERS": "network.links:MAX_RECORDED_TRANSFERS",
        "MaxMinRates": "network.bandwidth_sharing:NetworkWideSharing", "RATE": "network.bandwidth_sharing",
        "REMAINING": "network.bandwidth_sharing", "SENDER": "network.bandwidth_sharing",
        "SETTLED": "network.bandwidth_sharing", "SLOWEST_MBPS": ":MIN_MBPS",
        "SharedRates": "network.bandwidth_sharing:SingleLinkSharing", "Transfer": "network.links",
        "describe": "network.network_log:describe_network",
        "flows_of": "network.bandwidth_sharing:create_flows", "max_min_rates": "network.bandwidth_sharing",
        "water_level": "network.bandwidth_sharing", "write_network_log": "network.network_log",
    },
    "simulation.period_tables": {
        "*": "network.formats.period_tables", "DURATION": ":DURATION_COLUMN", "END": ":END_COLUMN",
        "START": ":START_COLUMN",
    },
    "simulation.position_files": {"*": "network.formats.position_files"},
    "simulation.positions": {"*": "network.formats.position_paths"},
    "simulation.presets": {"*": "network.presets", "FLOOR_MBPS": ":MIN_STRAGGLER_MBPS"},
    "simulation.projection": {"*": "network.formats.projection", "project": ":project_to_plane"},
    "simulation.real_network": {
        "*": "clock.real_network_links", "Beginning": ":SynchronizedClient", "OwnLinks": ":LocalLinks",
    },
    "simulation.realtime": {
        "*": "clock.wall_clock", "cpu_times": ":read_cpu_times", "judge": ":assess_fidelity",
        "shares": ":measure_cpu_contention",
    },
    "simulation.routing": {
        "*": "network.routing", "Found": ":NetworkValues", "LINK_RATE": ":LINK_BANDWIDTH",
        "from_graph": ":network_from_graph", "over_ways": ":compute_routes", "value_of": ":parse_quantity",
    },
    "simulation.tcp": {
        "*": "network.tcp", "ACK_SHARE": ":ACK_FRACTION", "ENOUGH": ":TOLERANCE", "FASTEST_BPS": ":MAX_BPS",
        "FIRST_WINDOW": ":INITIAL_WINDOW_BITS", "LEAST_VARIANCE_NS": ":RTO_MIN_NS",
        "PASSES": ":MAX_ITERATIONS", "window_after": ":window_after_idle",
    },
    "simulation.timekeeper": {"*": "clock.timekeeper", "deadlock": ":make_deadlock_error"},
    "simulation.timeline": {
        "*": "network.timeline", "Pace": ":ComputeSchedule", "Who": ":NodeSelector",
        "key_at": ":format_key_location",
    },
    "simulation.timeline_files": {"*": "network.formats.timeline_files", "Loaded": ":LoadedTimeline"},
    "simulation.traces": {"*": "network.formats.device_traces"},
    "sparse": {"largest": ":largest_positions"},
    "tables": {"*": "files.table_reader"},
    "tasks._compiled_module": {
        "*": "training.codegen.module_step", "compiled_steps": ":compile_training_step",
    },
    "tasks._descent": {
        "*": "training.codegen.optimizer_step", "Descent": ":UpdateRule", "descent": ":get_update_rule",
    },
    "tasks._engine_trial": {"*": "training.engines.verification", "FastEngine": ":EngineUnderTest"},
    "tasks._engines": {"*": "training.engines.selection"},
    "tasks._factorization": {
        "*": "training.codegen.matrix_factorization", "steps": ":compile_factorization_step",
    },
    "tasks._leakage": {
        "*": "privacy.leakage", "FALSE_POSITIVES": ":FALSE_POSITIVE_RATE", "RowLosses": ":PerSampleLosses",
        "Seen": ":ObservedModel", "linkability": ":measure_linkability", "membership": ":measure_membership",
    },
    "tasks._noise": {"*": "privacy.noise"},
    "tasks._partition_files": {"*": "data.partition_files"},
    "tasks.backdoor": {
        "*": "training.backdoor", "TARGET": ":TARGET_CLASS", "backdoored": ":add_backdoor",
        "trigger_for": ":create_trigger",
    },
    "tasks.base": {
        "FLOAT_BYTES": "training.interfaces", "FinalModel": "training.interfaces",
        "Make": "training.interfaces:LearnerFactory", "Movable": "training.interfaces:Exportable",
        "Outline": "training.interfaces", "PartlyExchanged": "training.interfaces",
        "Stackable": "training.interfaces:Batchable", "Timed": "training.interfaces:TimeAware",
        "TorchClass": "training.interfaces", "batch_sizes": "training.interfaces",
        "outline": "training.interfaces", "size_of": "training.interfaces",
    },
    "tasks.batch_statistics": {
        "*": "training.batch_statistics", "averaging": ":find_tracking_layers",
        "averaging_anew": ":recomputing_statistics", "normalising": ":layers_with_statistics",
    },
    "tasks.compiled_learner": {"*": "training.engines.compiled", "CompiledSteps": ":CompiledEngine"},
    "tasks.custom.data": {"*": "tasks.custom.user_data", "with_owners": ":with_client_ids"},
    "tasks.custom.inspection": {"*": "training.inspection.model_inspection"},
    "tasks.custom.inspection_steps": {
        "*": "training.inspection.steps", "CYCLE": ":BATCH_SIZE_PERIOD", "SMALL_MODEL": ":SMALL_MODEL_SIZE",
    },
    "tasks.custom.inspection_tensors": {"*": "training.inspection.buffers"},
    "tasks.custom.inspection_variables": {"*": "training.inspection.variables", "close": ":is_close"},
    "tasks.custom.python_state": {"*": "training.inspection.python_state"},
    "tasks.custom.refusals": {"*": "tasks.custom.user_errors", "refusing": ":explain_user_errors"},
    "tasks.custom.tracing": {"*": "training.inspection.tracing"},
    "tasks.draws": {
        "*": "training.randomness.rng_state", "Draws": ":RngScope", "drawn": ":rng_fingerprint",
        "drawn_without_torch": ":rng_fingerprint_without_torch", "seed_of": ":derive_seed",
    },
    "tasks.exchanged_means": {
        "*": "training.optimization.optimizer_state", "MeanOf": ":ExchangedStateTensor",
        "MeansLearner": ":StateExchangingLearner", "WithMeans": ":StateExchangingTask",
        "with_means": ":with_exchanged_state",
    },
    "tasks.findings": {"*": "training.inspection.findings"},
    "tasks.flat_model": {
        "*": "training.flat_model", "Factory": ":ModuleBuilder", "agree": ":get_checked_tensors",
        "draw": ":draw_initial_model", "in_mode": ":module_mode", "views": ":tensor_views",
    },
    "tasks.generators": {"*": "training.randomness.user_generators", "preserved": ":preserve_states"},
    "tasks.images": {"normalise": ":normalize", "read_batch": ":read_cifar_file"},
    "tasks.lanes": {
        "*": "training.engines.batched", "Lanes": ":BatchedEngine", "MOST_LANES": ":MAX_BATCHED_MODELS",
        "SMALL_STEP": ":MAX_BATCHED_MULTIPLICATIONS", "StackedLearner": ":BatchedLearner",
        "find_lanes": ":try_batched_engine",
    },
    "tasks.learner": {"*": "training.engines.eager", "TorchLearner": ":EagerLearner"},
    "tasks.models": {"*": "training.torch_task", "AnyLearner": "training.engines.engine:EngineLearner"},
    "tasks.optimizers": {
        "*": "training.optimization.optimizers", "Mean": ":StateSpec", "check_training": ":check_optimizer",
        "left_to_torch": ":why_not_compilable", "running_means": ":find_state_specs",
        "schedule_of": ":get_schedule", "settings_of": ":get_optimizer_settings",
    },
    "tasks.own": {"*": "tasks.custom.task"},
    "tasks.partition": {"*": "data.partition", "fault_in": ":find_partition_problem"},
    "tasks.rows": {
        "*": "training.batches", "Epochs": ":BatchSampler", "IGNORED": ":IGNORED_LABEL", "Read": ":ReadBatch",
        "Rows": ":DataSplit", "splits_of": ":splits_from_arrays",
    },
    "tasks.scores": {
        "*": "training.losses_and_metrics", "Score": ":MetricFunction", "Undefined": ":UndefinedMetric",
        "undefined": ":find_undefined_metrics",
    },
    "tasks.shakespeare": {
        "SEQUENCE": ":SEQUENCE_LENGTH", "leaf_files": ":find_leaf_files", "speeches": ":parse_speeches",
        "stacked_lstm": ":create_stacked_lstm",
    },
    "tasks.storage": {
        "*": "data.storage", "Chunked": ":ChunkedArray", "Original": "data.download:PublishedDataset",
        "array_of": "data.safe_pickle:unwrap_array", "digest_of": ":hash_file_contents",
        "mapped": ":load_cached_arrays", "read_pickle": "data.safe_pickle", "stamp_of": ":hash_file_metadata",
    },
    "tasks.synthetic": {"DRAWN_MATRICES": ":PEAK_MATRIX_COUNT", "LEAST_LENGTH": ":MIN_VECTOR_LENGTH"},
    "topology.files": {
        "*": "topology.graph_files", "Undirected": ":LoadedGraph", "holds_graph": ":is_attributed_graph",
        "in_order": ":sort_ids",
    },
    "topology.graphs": {
        "Draw": ":GraphSampler", "Rows": ":NeighborLists", "Words": ":RandomWords",
        "drawn_round": ":draw_round", "reachable": ":find_reachable", "refusal": ":topology_error",
        "sides": ":split_bipartite", "undirected_rows": ":build_neighbor_lists",
        "virtual_regular": ":random_virtual_owners",
    },
    "training.custom_optimizer": {"*": "training.optimization.custom_optimizer"},
    "training.device_samples": {"*": "training.devices.device_samples"},
    "training.gpu": {"*": "training.devices.gpu", "list_gpus": "training.devices.usable_gpus"},
    "training.gpu_module": {"*": "training.devices.gpu_module"},
    "training.initialization": {"*": "training.randomness.initialization"},
    "training.mixed_devices": {"*": "training.devices.mixed_devices"},
    "training.optimizer_classes": {"*": "training.optimization.optimizer_classes"},
    "training.optimizer_state": {"*": "training.optimization.optimizer_state"},
    "training.optimizers": {"*": "training.optimization.optimizers"},
    "training.plain_sgd": {"*": "training.optimization.plain_sgd"},
    "training.portable_random": {"*": "training.randomness.portable_random"},
    "training.precision": {"*": "training.devices.precision"},
    "training.rng_state": {"*": "training.randomness.rng_state"},
    "training.threads": {"*": "training.devices.threads"},
    "training.user_generators": {"*": "training.randomness.user_generators"},
    "transport.curve": {
        "*": "transport.encryption", "GUARD": ":AUTH_THREAD_PREFIX", "HANDSHAKE_MS": ":HANDSHAKE_TIMEOUT_MS",
        "Listen": ":ListenAddress", "MAX_LINES": ":MAX_PRINTED_REFUSALS", "TcpSide": ":TcpListener",
        "cut": ":split_frames", "owner": ":authenticated_worker",
    },
    "transport.lines": {
        "*": "transport.channels", "BEAT_S": ":HEARTBEAT_INTERVAL_S", "Heard": ":IncomingT",
        "Line": ":Channel", "MOST_BYTES": ":MAX_PACKET_BYTES", "SILENCE_S": ":HEARTBEAT_TIMEOUT_S",
        "Told": ":OutgoingT", "beating": ":send_heartbeats",
    },
    "transport.payload_memory": {
        "*": "transport.shared_memory", "BATCHES": ":MODELS_PER_NODE", "ENTRIES": ":MAX_ENTRIES",
        "KINDS": ":STAGED_KINDS", "MOST_BYTES": ":MAX_TOTAL_BYTES", "fits": ":fits_shared_memory",
    },
    "transport.real_network": {"CLOCK_QUESTIONS": ":CLOCK_SAMPLES", "SWITCH_S": ":THREAD_SWITCH_INTERVAL_S"},
    "transport.sockets": {
        "FOR_NODES": ":NODE_KINDS", "MANY": ":SWITCH_THRESHOLD", "context_for": ":create_context",
    },
}  # fmt: skip


class AliasFinder:
    """An import hook for ``sys.meta_path`` that handles the modules in ``ALIASES``."""

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Return how to load the module ``name``, or None if it has no aliases."""
        package, _, old = name.partition(".")
        if package != "decentral" or not old or old not in ALIASES:
            return None
        if _REST in ALIASES[old]:
            is_package = any(other.startswith(f"{old}.") for other in ALIASES)
            return ModuleSpec(name, _MovedModuleLoader(name, __file__), is_package=is_package)
        spec = PathFinder.find_spec(name, path)
        if spec is not None and isinstance(spec.loader, SourceFileLoader):
            spec.loader = _OldNamesLoader(name, spec.loader.path)
        return spec


class _OldNamesLoader(SourceFileLoader):
    """Loads a module that still exists, and lets it resolve the names that it has lost."""

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        module = ModuleType(spec.name)
        vars(module)["__getattr__"] = lambda name: resolve(module, name)
        return module


class _MovedModuleLoader(SourceFileLoader):
    """Creates an empty module that forwards every name to its new location."""

    def exec_module(self, module: ModuleType) -> None:
        new = ALIASES[module.__name__.partition(".")[2]][_REST].split()[0]
        warnings.warn(f"{module.__name__} has moved to decentral.{new}", DeprecationWarning, stacklevel=2)
        vars(module)["__getattr__"] = lambda name: resolve(module, name)


def resolve(module: ModuleType, name: str) -> Any:
    """Return the object that ``module`` used to define as ``name``."""
    old = module.__name__.partition(".")[2]
    aliases = ALIASES[old]
    homes = aliases.get(_REST, old).split(" ")
    if name in aliases:
        new_module, _, new_name = aliases[name].partition(":")
        new_name = new_name or name
        home = _find_home([new_module] if new_module else homes, new_name)
        message = f"{module.__name__}.{name} has moved to {home.__name__}.{new_name}"
        warnings.warn(message, DeprecationWarning, stacklevel=3)
        return getattr(home, new_name)
    if _REST in aliases and name == "__all__":  # for `from old import *`
        names = {*aliases, *(each for part in homes for each in vars(import_module(f"decentral.{part}")))}
        return sorted(each for each in names - {_REST} if not each.startswith("_"))
    # The submodules of a moved package have their own entries.
    if _REST in aliases and not name.startswith("__") and f"{old}.{name}" not in ALIASES:
        return getattr(_find_home(homes, name), name)
    raise AttributeError(f"module {module.__name__!r} has no attribute {name!r}")


def _find_home(homes: Sequence[str], name: str) -> ModuleType:
    """Return the first of the modules ``homes`` that has ``name``, or else the first of all."""
    modules = [import_module(f"decentral.{home}".rstrip(".")) for home in homes]
    return next((module for module in modules if name in vars(module)), modules[0])


def install() -> None:
    """Make the old paths importable in this process.

    Other import hooks, such as those of coverage tools, stay in front, so that they still see every module.
    """
    sys.meta_path.insert(sys.meta_path.index(PathFinder), AliasFinder())
