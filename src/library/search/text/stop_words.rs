//! Stop words such as "when", "did" and "the", which get a low weight in queries.

/// One list of stop words per language, English first, in any spelling that [`super::words::terms`]
/// normalizes to the same term. For languages written without spaces, the entries are parts of
/// words.
pub const STOP_WORDS: [&str; 25] = [
    // English
    "a about all am an and any are as at be been but by can could did do does for from had has have he her him \
     his how i if in into is it its many me much my no not of on or our out she should so than that the their \
     them then there these they this to up us was we were what when where which who whom whose why will with \
     would you your ll re s t ve",
    // Dutch
    "aan als bij dat de der deze die dit door een en er had hebben heeft het hij hoe hoeveel ik in is je kan maar \
     me met mijn moet naar niet nog of om onze ook op over te tot uit van veel voor waar waarom wanneer was wat \
     we welk welke werd wie wij wil worden wordt zal ze zich zij zijn zo",
    // German
    "aber als am an auch auf aus bei beim bis da damit dann das dass dem den der des die dies diese dieser du \
     durch ein eine einem einen einer eines er es euer fur hat habe haben hatte ich ihr ihre ihrem ihren im in \
     ist ja kann kein keine konnen man mein meine mit muss mussen nach nicht noch nur ob oder seit sein seine \
     sich sie sind so soll sollen uber um und uns unser unsere vom von vor wann war waren warum was welche \
     welchem welchen welcher welches wem wen wenn wer werden wessen wie viel viele wieviel wir wird wo wofur \
     woher wohin womit wurde zu zum zur",
    // Portuguese
    "ao aos as com como da das de do dos e ela ele eles em era essa esse esta este eu foi ha isso ja la lhe mais \
     mas me meu minha muito na nao nas nem no nos nossa nosso o onde os ou para pela pelo por porque quais qual \
     quando quanta quantas quanto quantos que quem se sem ser seu sua sao tem tenho ter um uma usuario vai voce",
    // Spanish
    "a al algo como con cual cuales cuando cuanta cuantas cuanto cuantos cuyo de del donde e el ella ellos en era \
     es esa ese eso esta estan estas este esto fue ha hace han hay la las le les lo los mas me mi mis mucho muy \
     nada ni no nos nuestra nuestro o para pero por porque que quien quienes se ser si sin sobre son su sus tengo \
     tiene tienen tu un una uno unos va y ya yo",
    // French
    "a au aux avec c ce ces cet cette combien comme comment d dans de des doit du elle elles en est et etait faut \
     fait il ils j je l la le les leur leurs lui m ma mais me mes moi mon n ne nos notre nous on ont ou par pas \
     pour pourquoi qu quand que quel quelle quelles quels qui quoi s sa sans se ses si son sont sur t ta te tes \
     toi ton tu un une va vos votre vous y",
    // Italian
    "a ai al alla alle anche c che chi ci come con cosa cui d da dal dalla dei del della delle di dove e era gli \
     ha hanno ho i il in io l la le lei lo loro lui ma mi mia mio nei nel nella non noi nostra nostro o per \
     perche piu qual quale quali quando quanta quante quanti quanto questa questo se si sono su sua sul sulla suo \
     tra tu un una uno vi voi",
    // Romanian
    "acest aceasta ai al ale am ar are au ca care cand cat cate cati ce cea cel cine cu cum da de din e ea ei el \
     este eu fi fost i in la lui mai mea meu mi ne noi nu o pe pentru prin s sa sau se si sunt un unde unei unui \
     va",
    // Danish, Norwegian and Swedish
    "att av blir da de dem den det dig din du eller en ett for fran ha han har hon hos hur hvad hvem hvilken \
     hvilke hvor hvordan hvorfor hvornar i ikke ikkje inte jag jeg kan kommer man med men mig min mit nar nej och \
     og om pa sa ska skal skall som till til under ut vad var varfor vart vem vi vid vilka vilken vilket",
    // Finnish
    "ei eika en etta han he hanen ja joka jos jotka kanssa kenelle kenen kenet ketka ketta kuinka kuka kun me \
     mihin mika mikali mikä milla millainen millaista millä milloin mina minka minne minun missa mista mita mitka \
     moneksi moneltako monelta monta mutta myos ne niin no nyt oli olla on ovat pitaa saa se sen sina sita taman \
     tai tama tassa te vai voi",
    // Czech, Polish and Slovak
    "a aby ale bez bo bude by byc byl bylo byla co ci ciebie czego czemu czy czyj dla do gdy gdzie i ich ile ja \
     jak jaka jaki jakie jakich jakim jako je jego jej jest jestem jeszcze juz kde kdo kdy ke kiedy kolik kogo \
     komu kto ktora ktore ktorego ktorej ktory kam ma maja mam mi mnie moj moja moze musi my na nad nas nasz nie \
     nim o od on ona oni po pod proc przed przez przy sa se sie sobie ta tak tam te tego tej ten to tu tym u v ve \
     w we z za ze",
    // Hungarian
    "a az azt be de egy el es ez ezt fel hany hanyan hogy hol honnan hova hogyan ki kik kinek kit le meg melyik \
     melyiket mennyi mi miert mikor milyen mit mert nem o ott s van vagy vannak volt",
    // Turkish
    "bir bu bunu bana ben benim bize biz bizim cok da daha de degil gerek gerekir gerekiyor gibi hangi hangisi \
     hangisini hem icin ile ise kac kacinci kadar kim kimden kime kimi kimin ki mi misin mu mı ne neden nedir \
     nerede nereden nereye nasil niye o olan olarak onun ondan sen senin siz su sonra ve veya var ya yok zaman",
    // Indonesian
    "apa apakah adalah akan atau bagaimana berapa bisa dalam dan dapat dari dengan di dia harus ini itu juga kami \
     kapan ke kita mana mengapa mereka oleh pada saya sebuah siapa sudah tidak untuk yang",
    // Vietnamese
    "bao cac cai cho co con cua da dang de den di duoc gi hay khi khong la lam luc may mot nao nay neu nhieu nhu \
     nhung o ra sao tai the thi toi trong tu va vao ve vi voi",
    // Russian
    "а без был была были было быть в вам вас во вот все всего вы где да для до его ее ей ему если есть еще же за \
     зачем и из или им их к как какая какие каким какими каких какое какой какого какую когда кого ком кому кто \
     куда ли мне можно мои мой моя мы на надо над нам нас не него нее нельзя нет ни них но нужно о об он она они \
     оно от откуда по под почему при про с свои себя сколько со так также там то того тоже только том ты у уже \
     чего чей чем чему что чтобы чья эта эти это этот я",
    // Ukrainian
    "або але в вам вас ви вiд вiн вона вони де для до з за и iз й його коли кого ким кому куди ми може на наш не \
     ни нiж о под потрiбно про с скiльки та там так твiй ти то у хто це чи чому що як яка яке якии якi якого якої \
     якому яку я",
    // Greek
    "ἐ αν απο αυτη αυτο αυτος για γιατι δεν εγω ειναι ενα ενας εχει εχουν η και κατα με μια μας μου μπορει να ο \
     οι οπου οταν που ποσα ποσες ποσο ποσοι ποια ποιαν ποιες ποιο ποιοι ποιον ποιος ποτε πρεπει πως σε σου στα \
     στη στην στις στο στον στους τα τη την της τι τις το τον του τους των",
    // Arabic
    "إلى الذي التي أن إن أنا أو أي أين أية اي اين ان الى او بعد بين تم ثم حتى حول ذلك على عن عند عندما في قبل قد \
     كان كانت كل كم كيف لا لكن لم لماذا لمن لها له ليس ما ماذا متى مع من منذ منها منه نحن هذا هذه هل هم هناك هو \
     هي و يتم يجب يمكن يوجد",
    // Hebrew
    "אבל או איזה איזו אילו איך איפה אין אל אם אני אנחנו את אתה גם הוא היא היה הם הן זה זו זאת יש כי כל כמה כן לא \
     למה לי לו מה מי מתי מאיפה על עם של שלי שלנו",
    // Hindi
    "अपना अपनी अपने आप इस इसका उस उसका उसके उसकी एक ऐसे और कब कर करता करती करते करना करने कहा कहां कहाँ का कि \
     कितना कितनी कितने किन किस किसका किसकी किसके किसने किसे की कुछ के कैसे कैसी कैसा को कोई कौन कौनसा कौनसी क्या \
     क्यों गया चाहिए जब जो तक तो था थी थे दिया दो द्वारा नहीं ने पर बाद भी मुझे में मेरा मेरी मेरे मैं यह या ये \
     रहा रहे लिए वह वाला वाली वाले वे साथ से सा सी हम हमारा हमारी हमारे ही हुआ हुई हूं हूँ है हैं हो होता होती \
     होते होना",
    // Japanese
    "いつ です ます ない どこ どの どう どれ なに なん なぜ だれ から まで する した いる ある この その って すか か のは のが のに ので には ては では とは でし しょ ょう たっ くら \
     らい んで んな まし ませ せん ですか",
    // Korean
    "누가 누구 언제 어디 어떤 어떻 떻게 무엇 무슨 뭐가 뭐를 뭐야 얼마 얼마나 마나 왜 몇 하는 하나 하나요 나요 인가 가요 까요 해야 있는 있나 은 는 이 가 을 를 에서 에게 한테 으로 부터 \
     까지 습니 니다 했어 어요 아요 세요 해요",
    // Chinese
    "什么 什麼 哪里 哪裡 哪个 哪些 谁 誰 的 了 吗 嗎 呢 是 在 和 怎么 怎麼 么样 多少 几个 几点 为什 為什 时候 時候 么时 我们 你们 他们 应该 需要 可以 是什 是谁 在哪",
    // Thai
    "อะไร ที่ไ หน ไหน เมื่ อไร ใคร ทำไม อย่า งไร เท่า ไหร่ ที่ ของ และ เป็น จะ ได้ ให้ ไม่ มี คือ กี่ ต้อง",
];
