# The names of this package. core/front.py imports each at its first use.

from hpcai.data.language import chat as chat
from hpcai.data.language import chat_audit as chat_audit
from hpcai.data.language import chat_lines as chat_lines
from hpcai.data.language import chat_sandbox as chat_sandbox
from hpcai.data.language import conversations as conversations
from hpcai.data.language import detokenizer as detokenizer
from hpcai.data.language import stored_tokenizer as stored_tokenizer
from hpcai.data.language import text as text
