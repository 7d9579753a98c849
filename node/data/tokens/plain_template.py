"""atoll's own chat template, which a run gets if its data has conversations and its tokenizer has no template.

It needs no new token, so it suits any vocabulary, even bytes or that of a live run. Roles are ordinary words, and an
answer ends with the end-of-text token, at which pre-training has already taught the model to stop. Other turns end with
a blank line, because to such a model that token also means that what follows is unrelated::

    User:
    When is high water?

    Assistant:
    At noon.<|endoftext|>

A manifest holds the template's text, so a change here affects only new runs.
"""

NAME = "plain"
"""The value of ``--chat-template`` that stands for it."""
TEXT = r"""{{- bos_token or "" }}
{%- if tools %}
    {{- "Tools:\n" ~ tools | tojson ~ "\n\n" }}
{%- endif %}
{%- for message in messages %}
    {%- if message.role == "assistant" %}
        {{- "Assistant:\n" }}
        {%- generation %}
            {%- if message.reasoning_content %}
                {{- "<think>\n" ~ message.reasoning_content ~ "\n</think>\n\n" }}
            {%- endif %}
            {{- message.content or "" }}
            {%- for call in message.tool_calls or [] %}
                {%- if message.content or not loop.first %}
                    {{- "\n" }}
                {%- endif %}
                {{- "Call: " ~ call.function.name ~ " " ~ call.function.arguments | tojson }}
            {%- endfor %}
            {{- eos_token or sep_token or bos_token }}
        {%- endgeneration %}
    {%- else %}
        {{- message.role | capitalize ~ ":\n" ~ message.content ~ "\n\n" }}
    {%- endif %}
{%- endfor %}
{%- if add_generation_prompt %}
    {{- "Assistant:\n" }}
{%- endif %}
"""
