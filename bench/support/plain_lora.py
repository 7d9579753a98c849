"""Fine-tunes on conversations with a plain peft loop, and answers one question. It uses no code of atoll.

``python -m bench.support.plain_lora MODEL CHATS EPOCHS QUESTION`` is the peer against which a trial is timed.
"""

import json
import sys
from pathlib import Path

import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, DataCollatorForSeq2Seq

from .judge import Judge

BATCH = 8
RATE = 1e-3


def main(name: str, chats: str, epochs: str, question: str) -> None:
    torch.manual_seed(0)
    judge = Judge(name)
    examples = [judge.labelled(json.loads(line)["messages"]) for line in Path(chats).read_text().splitlines()]
    collate = DataCollatorForSeq2Seq(judge.tokenizer)
    batches = torch.utils.data.DataLoader(examples, BATCH, shuffle=True, collate_fn=collate)  # type: ignore[arg-type, var-annotated]
    base = AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)
    model = get_peft_model(base, LoraConfig(r=8, lora_alpha=16, target_modules="all-linear")).train()
    optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], RATE, fused=True)
    for _ in range(int(epochs)):
        for batch in batches:
            model(**batch, use_cache=False).loss.backward()
            optimizer.step()
            optimizer.zero_grad()
    print(judge.answers(model, [question])[0])


if __name__ == "__main__":
    main(*sys.argv[1:])
