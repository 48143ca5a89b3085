"""Writes a language model with random weights for `scripts/system/try-gateway`. It babbles, but needs no download and little CPU time.

    python3 tests/gateway/tiny_model.py FILE
"""

import sys

import gguf
import numpy as np

WIDTH = 64
WORDS = ["red", "stone", "key", "gate", "edge", "store", "quick", "silver"]


def write_model(path: str) -> None:
    kinds = gguf.TokenType
    vocabulary = {"<unk>": kinds.UNKNOWN, "<s>": kinds.CONTROL, "</s>": kinds.CONTROL}
    vocabulary |= {f"<0x{byte:02X}>": kinds.BYTE for byte in range(256)}
    vocabulary |= {f"\u2581{word}": kinds.NORMAL for word in WORDS}

    model = gguf.GGUFWriter(path, "llama")
    model.add_context_length(512)
    model.add_embedding_length(WIDTH)
    model.add_feed_forward_length(WIDTH)
    model.add_block_count(1)
    model.add_head_count(1)
    model.add_layer_norm_rms_eps(1e-5)
    model.add_tokenizer_model("llama")
    model.add_token_list(list(vocabulary))
    model.add_token_types(list(vocabulary.values()))
    model.add_token_scores([0.0] * len(vocabulary))

    random = np.random.default_rng(1)
    for name in ["output_norm", "blk.0.attn_norm", "blk.0.ffn_norm"]:
        model.add_tensor(f"{name}.weight", np.ones(WIDTH, np.float32))
    for name in ["attn_q", "attn_k", "attn_v", "attn_output", "ffn_gate", "ffn_up", "ffn_down"]:
        model.add_tensor(f"blk.0.{name}.weight", random.standard_normal((WIDTH, WIDTH), np.float32) / WIDTH)
    model.add_tensor("token_embd.weight", random.standard_normal((len(vocabulary), WIDTH), np.float32))
    # Only whole words get a score. Single bytes would make text that is not UTF-8.
    output = random.standard_normal((len(vocabulary), WIDTH), np.float32)
    output[: -len(WORDS)] = 0
    model.add_tensor("output.weight", output)

    model.write_header_to_file()
    model.write_kv_data_to_file()
    model.write_tensors_to_file()
    model.close()


write_model(sys.argv[1])
