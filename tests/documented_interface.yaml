# What the manual of release 0.12.0 shows, by owner. test_documented_interface.py checks that it still exists.
names:
  gosgd: AdPsgd AsyncDiLoCo BalancedSync ChocoSign ChocoTopK Compressor DiLoCo DivergedError Downpour EASGD Exchange
    FedProx FullySync GoSGD GradientTracking Job JobSampler METHODS MatrixExchange MuonAdamW NoExchange PeerRule
    PeerToPeer PerSyn ReplicatedExchange Run RunFailedError Scaffold StreamingDiLoCo UpdateRule Worker attach build
    consensus_error consensus_of open_run train
  gosgd.Compressor: decode encode
  gosgd.Exchange: answer check_weights close consensus_weights evaluates flat holds_consensus job load_state_dict
    load_weights lr_factor options overlap progress start state_dict step steps wrap
  gosgd.Job: from_environment
  gosgd.PeerRule: after_step exchange init merge on_disconnect on_message
  gosgd.Run: class_names load_model metrics preprocess preprocessing summary
  gosgd.UpdateRule: exchange init merge
  gosgd.Worker: attach backward batches device epoch every global_rank group is_main log log_sums micro_batches no_sync
    profile retry_out_of_memory run_dir seed step steps steps_per_epoch total_steps world_size
  gosgd.extras.integrations.lightning: GossipCallback
  gosgd.extras.integrations.transformers: GossipCallback
  gosgd.gossip.communication.membership.job_view: JobView
  gosgd.gossip.communication_matrices: Average Elastic Merge Mix MixingRule PeerMixing Schedule ServerMixing SyncMixing
  gosgd.gossip.compression.topk: TopK
  gosgd.gossip.methods.balanced_sync: Part
  gosgd.gossip.methods.collective: Collective
  gosgd.gossip.methods.matrix: MatrixExchange
  gosgd.gossip.methods.method_config: MethodConfig
  gosgd.gossip.methods.server_based: ServerBased
  gosgd.gossip.rules.base: Message MixFunction
  gosgd.gossip.rules.choco: Choco
  gosgd.gossip.rules.peer_rule: PeerLink PeerMessage
  gosgd.gossip.runtime.traits.peers: GossipTraits
  gosgd.gossip.schedules.graphs: metropolis
  gosgd.regularizers: Edm MeanSquare MutualInformation REGULARIZERS Regularizer Reve Shade VarianceConstancy
  gosgd.regularizers.Regularizer: forward losses set_mask
  gosgd.regularizers.base: Regularizer RegularizerConfig
  gosgd.trainers.optim: QHM
  gosgd.trainers.tasks: Task
  gosgd.utils.errors: UserError
parameters:
  gosgd.Compressor.decode: like message
  gosgd.Compressor.encode: vector
  gosgd.Exchange.close: stay timeout_s
  gosgd.Exchange.load_state_dict: state
  gosgd.Exchange.load_weights: vectors
  gosgd.Exchange.overlap: optimizer
  gosgd.Exchange.progress: total_steps
  gosgd.Exchange.start: interrupted steps
  gosgd.Exchange.wrap: model
  gosgd.PeerRule.after_step: link state weights
  gosgd.PeerRule.exchange: mix state weights
  gosgd.PeerRule.init: weights
  gosgd.PeerRule.merge: message state weights
  gosgd.PeerRule.on_disconnect: peer state
  gosgd.PeerRule.on_message: link message state weights
  gosgd.Run.load_model: best device model worker
  gosgd.Run.preprocess: samples
  gosgd.UpdateRule.exchange: mix state weights
  gosgd.UpdateRule.init: weights
  gosgd.UpdateRule.merge: message state weights
  gosgd.Worker.attach: epoch_schedulers eval_data evaluate model optimizer schedulers state
  gosgd.Worker.batches: dataset
  gosgd.Worker.every: n
  gosgd.attach: job method model optimizer process_group seed
  gosgd.build: job method model process_group seed
  gosgd.consensus_error: weights
  gosgd.consensus_of: published
  gosgd.gossip.schedules.graphs.metropolis: edges workers
  gosgd.open_run: path
  gosgd.regularizers.Regularizer.forward: targets
  gosgd.regularizers.Regularizer.losses: seen targets
  gosgd.regularizers.Regularizer.set_mask: mask relative_length
  gosgd.train: config overrides resume workers
commands:
  gosgd: --version analyze chaos compare completion consensus doctor evaluate explain launch merge predict preview
    recipes replay report run sample serve status sweep train validate
  gosgd analyze: --json --layers --only --samples --steps
  gosgd chaos: --duration --kill-every --out --partition-every --partition-for --seed --several --several-every
    --steps --stop-every --stop-for --workers
  gosgd compare: --bandwidth --hosts --ignore-changed-files --methods --model-size --out --seeds --step-time --tune
    --workers
  gosgd consensus: --alpha --clock --delivery --dim --json --methods --option --plot --real --repeats --rhos --seed
    --slow --steps --variance --workers
  gosgd doctor: --json --timeout
  gosgd evaluate: --best --confusion --json --worker
  gosgd explain: --bandwidth --hosts --json --model-size --plot --step-time --workers
  gosgd launch: kubernetes slurm
  gosgd launch kubernetes: --checkpoint-every --cpus --elastic --exchange --gpus-per-node --grace --group-size --image
    --kind --log-every --max-workers --memory --namespace --nodes --pod-patch --restarts --run-dir --secret --shared-memory
    --steps --storage-claim --wait-for-restart --workers-per-node -m
  gosgd launch slurm: --account --checkpoint-every --cpus-per-task --elastic --exchange --gpus-per-node --grace
    --group-size --log-every --max-workers --mem --nodes --partition --port --restarts --run-dir --sbatch --setup
    --signal-before --steps --submit --time --wait-for-restart --workers-per-node -m
  gosgd merge: --dtype --trust-remote-code
  gosgd predict: --best --out --probabilities --worker
  gosgd preview: --all --json --samples --tokenizer --workers
  gosgd recipes: copy list
  gosgd replay: --json
  gosgd report: --ignore-changed-files --out --target --timeline
  gosgd run: --checkpoint-every --duplicate-stderr-filters --duplicate-stdout-filters --duplicate_stderr_filters
    --duplicate_stdout_filters --event-log-handler --event_log_handler --exchange --exit-barrier-timeout --exit_barrier_timeout
    --grace --group-size --join --listen --local-addr --local-ranks-filter --local_addr --local_ranks_filter --log-dir
    --log-every --log-line-prefix-template --log_dir --log_line_prefix_template --logs-specs --logs_specs --master-addr
    --master-port --master_addr --master_port --max-restarts --max-workers --max_restarts --module --monitor-interval
    --monitor_interval --nnode --nnodes --no-python --no_python --node-rank --node_rank --nproc --nproc-per-node
    --nproc_per_node --numa-binding --numa_binding --print-completion --print_completion --rdzv-backend --rdzv-conf
    --rdzv-endpoint --rdzv-id --rdzv_backend --rdzv_conf --rdzv_endpoint --rdzv_id --redirects --restarts --resume
    --role --run-dir --run-path --run_path --shutdown-timeout --shutdown_timeout --signals-to-handle --signals_to_handle
    --standalone --start-method --start_method --steps --tee --virtual-local-rank --virtual_local_rank --wait-for-restart
    --workers -m -r -t
  gosgd sample: --as --length --seed --temperature --tokenizer --trust-remote-code
  gosgd status: --json --over --watch
  gosgd sweep: --account --cpus-per-task --dry-run --gpus-per-run --ignore-changed-files --mem --out --parallel
    --partition --sbatch --setup --signal-before --slurm --submit --target --time --workers
  gosgd train: --dry-run --hosts --join --listen --print-config --resume --run --workers
  gosgd validate: --skip-data --workers
keys:
  data: cifar10 cifar100 digits fashion_mnist image_folder mnist mnist_m svhn table text tokens
  data cifar10: augment.crop augment.flip augment.min_area augment.padding balanced batch_size download eval_batch_size
    held_out loader_workers normalize partition root train_samples validation_fraction
  data cifar100: augment.crop augment.flip augment.min_area augment.padding balanced batch_size download eval_batch_size
    held_out labels loader_workers normalize partition root train_samples validation_fraction
  data digits: augment.crop augment.flip augment.min_area augment.padding balanced batch_size eval_batch_size held_out
    loader_workers normalize partition train_samples validation_fraction
  data fashion_mnist: augment.crop augment.flip augment.min_area augment.padding balanced batch_size download eval_batch_size
    held_out loader_workers normalize partition root train_samples validation_fraction
  data image_folder: augment.crop augment.flip augment.min_area augment.padding background balanced batch_size eval_batch_size
    grayscale held_out in_memory labels loader_workers normalize partition root size split_seed test_fraction test_labels
    test_root train_samples validation_fraction white
  data mnist: augment.crop augment.flip augment.min_area augment.padding balanced batch_size download eval_batch_size
    held_out loader_workers normalize partition root train_samples validation_fraction
  data mnist_m: augment.crop augment.flip augment.min_area augment.padding backgrounds balanced batch_size download
    eval_batch_size held_out loader_workers mix_seed normalize partition root train_samples validation_fraction
  data svhn: augment.crop augment.flip augment.min_area augment.padding balanced batch_size download eval_batch_size
    held_out loader_workers normalize partition root train_samples validation_fraction
  data table: balanced batch_size categorical decimal delimiter encoding eval_batch_size header held_out ignore
    index loader_workers normalize partition path skip_rows split_seed target target_type test_fraction test_path
    train_samples validation_fraction
  data text: batch_size chat_template column context encoding format held_out partition path prompt_column separator
    split subset test_fraction test_path test_tokens tokenizer trust_remote_code validation_fraction
  data tokens: batch_size context dtype held_out partition path test_fraction test_path test_tokens validation_fraction
    vocab_size
  data.partition: classes dirichlet iid own
  data.partition classes: per_worker seed
  data.partition dirichlet: alpha min_samples seed
  data.partition iid: seed
  exchange: async_diloco balanced_sync diloco downpour easgd fully_sync gosgd matrix none p2p persyn
  exchange async_diloco: bits error_feedback local orthogonalize outer_lr outer_momentum period start_timeout_s
    trace
  exchange balanced_sync: batch_size local silence_s split timeout_s trace
  exchange diloco: alpha blocks compress evaluate local outer_lr outer_momentum overlap_steps preset tau timeout_s trace
  exchange downpour: local n_fetch n_push server_loss snapshot_s trace
  exchange easgd: alpha beta local mode order server_loss snapshot_s tau timeout_s trace
  exchange fully_sync: compress find_unused_parameters local timeout_s trace
  exchange gosgd: adopt blocks compensate compress leave_host local max_bandwidth memory patience peers rho rule
    slots start_timeout_s trace
  exchange matrix: blocks compress evaluate local overlap_steps rule schedule tau timeout_s trace
  exchange none: local trace
  exchange p2p: local rule schedule start_timeout_s tau trace
  exchange persyn: blocks compress evaluate local overlap_steps rho tau timeout_s trace
  job: data exchange loop loop.name model name optimizer regularizers run.checkpoint_every run.device run.dir run.eval_at_start
    run.eval_every run.eval_local run.eval_samples run.grace_s run.log_every run.loggers run.max_workers run.restarts
    run.tensorboard run.workers run.workers_per_device seed simulate simulate.bandwidth simulate.intra_node_bandwidth
    simulate.jitter simulate.latency simulate.links_per_node simulate.model_size simulate.step_time simulate.workers_per_node
    task train.channels_last train.clip train.clip_layers train.compile train.cudnn_benchmark train.epochs train.exchange_regularizer_state
    train.find_unused_parameters train.freeze train.freeze_batch_norm train.grad_accum_steps train.init_from train.keep_encoding
    train.monitor train.monitor.metric train.monitor.mode train.monitor.patience train.orthogonalize_exclude
    train.orthogonalize_include train.precision train.profile train.profile.start
    train.profile.steps train.replicate train.sampling train.shard train.steps train.stop train.threads
  model: alexnet cnn elu11 gpt inception lenet mlp pretrained vgg16 wide_resnet
  model alexnet: activation classifier dropout filters hidden kernel match_parameters normalization pool slope width
  model cnn: activation classifier dropout filters hidden match_parameters normalization slope width
  model elu11: activation classifier dropout match_parameters normalization slope width
  model gpt: context dropout heads layers width
  model inception: activation classifier dropout match_parameters normalization slope width
  model lenet: activation classifier dropout filters kernels match_parameters normalization pool slope width
  model mlp: activation classifier dropout hidden match_parameters normalization slope width
  model pretrained: classifier dtype gradient_checkpointing lora lora.alpha lora.dropout lora.rank lora.targets
    path trust_remote_code
  model vgg16: activation classifier dropout hidden match_parameters normalization slope width
  model wide_resnet: activation classifier depth dropout k match_parameters normalization slope width
  optimizer: adam adamw muon qhm sgd
  optimizer adam: beta1 beta2 decay eps groups lr schedule weight_decay
  optimizer adamw: beta1 beta2 decay eps groups lr schedule weight_decay
  optimizer muon: adamw_lr_factor beta1 beta2 decay eps exclude groups include lr momentum schedule weight_decay
  optimizer qhm: decay groups lr momentum nu schedule weight_decay
  optimizer sgd: decay groups lr momentum nesterov schedule weight_decay
  optimizer.schedule: constant cosine exponential multistep
  optimizer.schedule constant: warmup
  optimizer.schedule cosine: floor warmup
  optimizer.schedule exponential: every gamma warmup
  optimizer.schedule multistep: gamma milestones warmup
  regularizers: edm mean_square mutual_information reve shade vcl
  regularizers edm: at groups layer_weights layers weight
  regularizers mean_square: at layer_weights layers weight
  regularizers mutual_information: at critic_lr critic_steps exchange_critic hidden layer_weights layers rank rate
    side toward variance weight
  regularizers reve: at density draws layer_weights layers pooling refresh variable variance variance_floor weight
  regularizers shade: at decay form layer_weights layers reduction statistics weight
  regularizers vcl: at layer_weights layers n share_beta weight
  task: classification language_model regression
  task classification: class_weights label_smoothing top_k
