"""Valid config files of all shapes, which the fuzzer mutates (make fuzz-inputs)."""

VALID = (
    "lr: 0.1\n",
    "data: digits\nmodel: softmax\noptimizer: sgd\nlr: 1e-2\nsteps: 3\n",
    "model: mlp\n"
    "hidden: [64, 32]\n"
    "activation: gelu\n"
    "batch: 37\n"
    "epochs: 2\n"
    "seed: 18446744073709551615\n",
    "hidden: 1024,1024\nclip_norm: .5\nweight_decay: 1E-4\nlr_schedule: cosine\nlr_warmup_steps: 5\n",
    "hidden: []\noptimizer: momentum\nmomentum: 0.0\nlr_decay_steps: 10\nlr_schedule: step\n",
    "model: cnn\nchannels: 4\ndtype: bf16\nloss_reduction: sum\n",
    "# a comment\n---\noverlap: no\nelastic: off\nresume: no\nplot: false\nrecompute: 'no'\n...\n",
    "compress: topk:0.01\n"
    "compress_layers: {linear1.*: none, 'conv*': int4}\n"
    "compress_warmup_steps: 10\n"
    "compress-smallest: 0\n",
    "compress: int8\n"
    "compress_layers: linear1.*=none,conv*=int4\n"
    "no_error_feedback: yes\n"
    "bucket_bytes: 4096\n",
    "compress: reproducible\nfixed_micro_batch: 16\nbatch: 128\n",
    "data: text:shakespeare.txt\n"
    "layers: 2\n"
    "width: 32\n"
    "heads: 4\n"
    "context: 16\n"
    "norm: rms\n"
    "tied: true\n"
    "dropout: 0.1\n"
    "sample_bytes: 20\n",
    "data: text:a.txt\n"
    "mesh: dp=2,tp=2,pp=2\n"
    "pipeline_schedule: interleaved\n"
    "pipeline_chunks: 2\n"
    "micro_batches: 8\n"
    "zero: 1\n"
    "trace_file: t.json\n",
    "data: csv:table.csv\nlabel_column: y\nignore_columns:\n- a\n- b c\nmodel: softmax\nrun_dir: runs/é ü\n",
    "data: 'npz:a: b.npz'\nlabel_column: null\nmetrics_file: ~\ntrace_file:\nrun_dir: \"runs/x\"\n",
    "zero: 2\n"
    "elastic: shrink\n"
    "spare_ranks: 1\n"
    "redundancy: 1\n"
    "stall_timeout: 12.5\n"
    "signals: USR1,TERM\n"
    "keep_checkpoints: 3\n",
    "signals: [usr1, SIGHUP]\n"
    "checkpoint_steps: 0\n"
    "checkpoint_dir: s3://bucket/run\n"
    "resume: auto\n"
    "allreduce_algorithm: ring\n",
    "signals: none\nhidden: &widths [8, 8]\nchannels: *widths\n",
    "{lr: 0.1, batch: 64, hidden: [3, 4]}\n",
    "\ufefflr: 0.1\r\nbatch: 64\r\n",
)
