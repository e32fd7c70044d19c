"""The SQS guide's program works with only the variables that the page exports, also in each other SDK that it names.

Each SDK is installed into a temporary directory and its toolchain's usual cache.
"""

import asyncio
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from raftq.embedded import Cluster
from raftq.gateway.server import serving
from raftq.gateway.settings import Settings

PAGE = (Path(__file__).resolve().parents[2] / "docs/guide/sqs.md").read_text(encoding="utf-8")
GO = """\
package main

import (
    "context"
    "fmt"

    "github.com/aws/aws-sdk-go-v2/aws"
    "github.com/aws/aws-sdk-go-v2/config"
    "github.com/aws/aws-sdk-go-v2/service/sqs"
)

func main() {
    ctx := context.Background()
    client := sqs.NewFromConfig(must(config.LoadDefaultConfig(ctx)))
    url := must(client.CreateQueue(ctx, &sqs.CreateQueueInput{QueueName: aws.String("orders")})).QueueUrl
    must(client.SendMessage(ctx, &sqs.SendMessageInput{QueueUrl: url, MessageBody: aws.String("hello")}))
    reply := must(client.ReceiveMessage(ctx, &sqs.ReceiveMessageInput{QueueUrl: url, WaitTimeSeconds: 20}))
    for _, message := range reply.Messages {
        fmt.Println(*message.Body)
        must(client.DeleteMessage(ctx, &sqs.DeleteMessageInput{QueueUrl: url, ReceiptHandle: message.ReceiptHandle}))
    }
}

func must[T any](value T, err error) T {
    if err != nil {
        panic(err)
    }
    return value
}
"""
JAVASCRIPT = """\
import { SQS } from "@aws-sdk/client-sqs";

const sqs = new SQS();
const { QueueUrl } = await sqs.createQueue({ QueueName: "orders" });
await sqs.sendMessage({ QueueUrl, MessageBody: "hello" });
const { Messages = [] } = await sqs.receiveMessage({ QueueUrl, WaitTimeSeconds: 20 });
for (const { Body, ReceiptHandle } of Messages) {
  console.log(Body);
  await sqs.deleteMessage({ QueueUrl, ReceiptHandle });
}
"""
JAVA = """\
import software.amazon.awssdk.services.sqs.SqsClient;

public class Orders {
    public static void main(String[] args) {
        try (var sqs = SqsClient.create()) {
            var url = sqs.createQueue(r -> r.queueName("orders")).queueUrl();
            sqs.sendMessage(r -> r.queueUrl(url).messageBody("hello"));
            for (var message : sqs.receiveMessage(r -> r.queueUrl(url).waitTimeSeconds(20)).messages()) {
                System.out.println(message.body());
                sqs.deleteMessage(r -> r.queueUrl(url).receiptHandle(message.receiptHandle()));
            }
        }
    }
}
"""
POM = """<project>
  <modelVersion>4.0.0</modelVersion>
  <groupId>example</groupId><artifactId>orders</artifactId><version>1</version>
  <dependencies>
    <dependency><groupId>{}</groupId><artifactId>{}</artifactId><version>{}</version></dependency>
  </dependencies>
</project>
"""
COPY_JARS = "org.apache.maven.plugins:maven-dependency-plugin:3.8.1:copy-dependencies"


def require(*programs):
    if missing := [program for program in programs if not shutil.which(program)]:
        pytest.skip(f"not on the PATH: {', '.join(missing)}")


def run(command, folder, *, env=None, seconds=900):
    done = subprocess.run(
        command,
        cwd=folder,
        env=env,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=seconds,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def environment(endpoint):
    """The page's variables, and none of the user's AWS settings or proxies."""
    lines = re.findall(r"^export (.+)", PAGE, re.MULTILINE)
    exported = dict(pair.split("=") for line in lines for pair in line.split())
    assert exported.keys() >= {"AWS_ENDPOINT_URL_SQS", "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"}
    assert exported["AWS_EC2_METADATA_DISABLED"] == "true"
    return exported | {
        "AWS_ENDPOINT_URL_SQS": endpoint,
        "AWS_CONFIG_FILE": os.devnull,
        "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
        **{name: os.environ[name] for name in ("PATH", "HOME", "JAVA_HOME") if name in os.environ},
    }


def check(command, folder):
    """The program prints its message, and a native client sees it sent and acknowledged."""

    async def main():
        async with (
            Cluster(1, data=folder / "data") as cluster,
            serving(Settings(url=cluster.url, port=0)) as endpoint,
            cluster.client() as client,
        ):
            env = environment(endpoint)
            assert await asyncio.to_thread(run, command, folder, env=env, seconds=90) == "hello\n"
            [stats] = await client.queue_stats("orders")
            default = stats.subscriptions["default"]
            assert (stats.published, default.settled, default.depth) == (1, 1, 0)

    asyncio.run(main())


def test_python(tmp_path):
    (tmp_path / "orders.py").write_text(re.search(r"```python\n(.*?)```", PAGE, re.DOTALL)[1])
    check([sys.executable, "orders.py"], tmp_path)


@pytest.mark.soak
@pytest.mark.timeout(1800)
def test_go(tmp_path):
    require("go")
    (tmp_path / "orders.go").write_text(GO)
    run(["go", "mod", "init", "orders"], tmp_path)
    run(["go", "get", "github.com/aws/aws-sdk-go-v2/config", "github.com/aws/aws-sdk-go-v2/service/sqs"], tmp_path)
    run(["go", "build"], tmp_path)
    check([tmp_path / "orders"], tmp_path)


@pytest.mark.soak
@pytest.mark.timeout(1800)
def test_javascript(tmp_path):
    require("node", "npm")
    (tmp_path / "orders.mjs").write_text(JAVASCRIPT)
    (tmp_path / "package.json").write_text("{}")  # Or npm may install into a parent directory.
    run(["npm", "install", "@aws-sdk/client-sqs"], tmp_path)
    check(["node", "orders.mjs"], tmp_path)


@pytest.mark.soak
@pytest.mark.timeout(1800)
def test_java(tmp_path):
    require("java", "javac", "mvn")
    (tmp_path / "Orders.java").write_text(JAVA)
    (tmp_path / "pom.xml").write_text(POM.format("software.amazon.awssdk", "sqs", "2.59.7"))
    run(["mvn", "--batch-mode", "--quiet", COPY_JARS], tmp_path)
    check(["java", "--class-path", "target/dependency/*", "Orders.java"], tmp_path)


@pytest.mark.soak
def test_the_aws_command(tmp_path):
    require("aws")
    commands = re.findall(r"^aws .+", PAGE, re.MULTILINE)[:2]

    async def main():
        async with (
            Cluster(1, data=tmp_path / "data") as cluster,
            serving(Settings(url=cluster.url, port=0)) as endpoint,
            cluster.client() as client,
        ):
            for command in commands:
                words = command.replace("http://127.0.0.1:9324", endpoint).split()
                # An old CLI ignores the variable, and would call Amazon.
                words += ["--endpoint-url", endpoint]
                await asyncio.to_thread(run, words, tmp_path, env=environment(endpoint), seconds=90)
            [message] = await client.receive("orders")
            assert message.body == b"hello"

    asyncio.run(main())
